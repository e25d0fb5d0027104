"""Site, user and project settings."""
