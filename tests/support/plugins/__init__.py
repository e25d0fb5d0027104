"""The pytest plugins of this suite. tests/conftest.py loads them."""
