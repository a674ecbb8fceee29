"""Tests that run the files in deploy/. They need root, but no container engine."""
