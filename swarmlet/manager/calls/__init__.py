"""Calls between managers and agents outside of their sessions: commands, logs and network reports."""
