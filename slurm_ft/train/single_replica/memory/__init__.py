"""The stores in the keeper's memory: live state and snapshots."""
