"""Ties a job to its client: notices that the client is gone, stops the job's meshes and ends the job."""
