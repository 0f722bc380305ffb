"""Rules that commands share with managers: command records, notices, and the losses of a change."""
