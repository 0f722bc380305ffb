"""Rollouts, budgets, rebalancing, followed images and the certificates of routes."""
