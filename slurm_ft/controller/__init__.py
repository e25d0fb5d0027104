"""The processes on the head node that supervise a run: the head, the controller and the Lighthouse."""
