"""The parts of the store that the steps change."""

from typing import Protocol

from mesh.state.replication.replicas import ReplicaTable
from mesh.state.tables.catalog import Catalog
from mesh.state.tables.config import ConfigTable
from mesh.state.tables.deletions import DeletionTable
from mesh.state.tables.intentions import IntentionTable


class Tables(Protocol):
    """A `Store`, which itself imports the steps."""

    catalog: Catalog
    config: ConfigTable
    deletions: DeletionTable
    intentions: IntentionTable
    replicas: ReplicaTable

    @property
    def cluster_id(self) -> str: ...
