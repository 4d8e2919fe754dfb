"""The encryption of backups, and their restore (`restoration`), with the list of what outlasts it (`outlasting`)."""
