"""The head process: holds the lease, keeps the controller and the Lighthouse running, and requeues the job."""
