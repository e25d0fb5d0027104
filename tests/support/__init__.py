"""The helpers, data and pytest plugins that several folders share. It has no tests."""
