"""Rules on data: where tasks keep it, who may write to it, and which of it is backed up."""
