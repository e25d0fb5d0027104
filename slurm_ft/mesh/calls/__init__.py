"""The client's side of a call, which both kinds of mesh share: the event loop, routing and the processes' states."""
