"""Operations that stream their responses: events, watches, logs, `exec` and statistics."""
