"""What runs tell a site about its nodes, and what later runs learn from it."""
