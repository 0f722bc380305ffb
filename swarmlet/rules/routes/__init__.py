"""Routes: their syntax and targets (`spec`), their `options`, and the facts about the `router` service."""
