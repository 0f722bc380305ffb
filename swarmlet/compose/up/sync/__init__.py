"""Decides which mounted files a deployment sends, keeps and removes."""
