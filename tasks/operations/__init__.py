"""What a user does: one package for each kind of change, and the steps that they share."""
