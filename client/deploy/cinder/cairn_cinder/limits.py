"""Bounds and intervals of the driver."""

# Concurrent `cairn` processes. A metadata server admits 128 open calls for each credential.
COMMANDS_MAX = 32
# Delay before a command is retried while the cluster is unreachable.
RETRY_DELAY_S = 1
# Timeout of the commands for statistics and setup, which delay Cinder's periodic tasks and its start.
QUERY_TIMEOUT_S = 20
# Interval between two sweeps. Far longer than Cinder takes to record an attachment, or a host to connect (OS5).
SWEEP_INTERVAL_S = 120
# Length of a chain of clones at which the newest one is flattened. Cairn refuses chains longer than 16.
FLATTEN_AT_ORIGINS = 8
# Lifetime of the snapshot that a killed clone operation leaves.
CLONE_SNAPSHOT_LIFETIME = "1h"
# Cairn's limit for the snapshots of a volume, without the places that are reserved for backups.
SNAPSHOTS_PER_VOLUME_MAX = 240
