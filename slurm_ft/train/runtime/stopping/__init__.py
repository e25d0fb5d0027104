"""How a rank pauses, exits or fails, and what it leaves behind."""
