"""The restores in logs below `Level.EXACT_RESTORES`, which merged later changes of access into the backup.

Only `mesh.state.fsm` imports this package, to replay such an entry (start at `replay`). Its results must never change,
and neither must those of the functions that it imports from `mesh.state.backups`.
"""
