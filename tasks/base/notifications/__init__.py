"""Messages to the receivers of a cluster file: :mod:`.sending` makes one attempt, :mod:`.delivery` repeats it."""
