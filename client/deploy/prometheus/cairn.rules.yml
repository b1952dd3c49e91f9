# Alerts for Cairn: one for each problem code. They assume one Prometheus job per cluster.
# `cairn health list` shows what is affected, and `cairn health mute` silences an alert. `runbook` is a guide page.
groups:
  - name: cairn
    rules:
      # A single partitioned server also reports no leader, and if all servers are down, none reports anything.
      - alert: CairnNoLeader
        expr: >-
          max by (job) (last_over_time(cairn_meta_problem{code="no-leader"}[1d]))
          unless max by (job) (cairn_meta_leader) == 1
        for: 1m
        labels: {code: no-leader, severity: critical}
        annotations:
          summary: The metadata servers have no quorum because a majority is down or they can't reach each other
          runbook: operate/troubleshooting.md#no-leader
      - alert: CairnHealthUnknown
        expr: max by (job) (cairn_meta_problem{code="health-unknown"}) > 0
        for: 5m
        labels: {code: health-unknown, severity: warning}
        annotations:
          summary: Cluster health is unknown (the metadata leader is not responding, or was just elected)
          runbook: operate/troubleshooting.md#health-unknown
      # Only nodes and clients can detect this problem; the metadata servers do not report it.
      - alert: CairnWrongCluster
        expr: max by (job) (cairn_node_wrong_cluster > 0 or cairn_client_wrong_cluster > 0)
        for: 1m
        labels: {code: wrong-cluster, severity: critical}
        annotations:
          summary: Nodes or exports reach metadata servers of a different cluster, or from before a recovery
          runbook: operate/troubleshooting.md#wrong-cluster
      - alert: CairnMetaDown
        expr: max by (job) (cairn_meta_problem{code="meta-down"}) > 0
        for: 1m
        labels: {code: meta-down, severity: warning}
        annotations:
          summary: A metadata server is not responding to the leader
          runbook: operate/troubleshooting.md#meta-down
      - alert: CairnMetaFew
        expr: max by (job) (cairn_meta_problem{code="meta-few"}) > 0
        for: 30m
        labels: {code: meta-few, severity: warning}
        annotations:
          summary: The cluster has fewer than three metadata servers
          runbook: operate/troubleshooting.md#meta-few
      - alert: CairnMetaSlow
        expr: max by (job) (cairn_meta_problem{code="meta-slow"}) > 0
        for: 1m
        labels: {code: meta-slow, severity: warning}
        annotations:
          summary: Metadata commits are slow (every recent commit took more than 0.5 s)
          runbook: operate/troubleshooting.md#meta-slow
      - alert: CairnClockWrong
        expr: max by (job) (cairn_meta_problem{code="clock-wrong"}) > 0
        for: 1m
        labels: {code: clock-wrong, severity: warning}
        annotations:
          summary: Clock skew detected between the metadata servers
          runbook: operate/troubleshooting.md#clock-wrong
      - alert: CairnBackupOld
        expr: max by (job) (cairn_meta_problem{code="backup-old"}) > 0
        for: 1m
        labels: {code: backup-old, severity: warning}
        annotations:
          summary: The cluster metadata has not been backed up for 26 hours
          runbook: operate/troubleshooting.md#backup-old
      - alert: CairnNoMover
        expr: max by (job) (cairn_meta_problem{code="no-mover"}) > 0
        for: 1m
        labels: {code: no-mover, severity: warning}
        annotations:
          summary: No running backup mover is configured for a store that a job or schedule needs
          runbook: operate/troubleshooting.md#no-mover
      - alert: CairnBackupFailing
        expr: max by (job) (cairn_meta_problem{code="backup-failing"}) > 0
        for: 1m
        labels: {code: backup-failing, severity: warning}
        annotations:
          summary: The last backup of a volume, or the last sweep (garbage collection) of a backup store, failed
          runbook: operate/troubleshooting.md#backup-failing
      - alert: CairnBackupLate
        expr: max by (job) (cairn_meta_problem{code="backup-late"}) > 0
        for: 1m
        labels: {code: backup-late, severity: warning}
        annotations:
          summary: The latest backup of a volume is older than two intervals of its schedule
          runbook: operate/troubleshooting.md#backup-late
      - alert: CairnBackupDamaged
        expr: max by (job) (cairn_meta_problem{code="backup-damaged"}) > 0
        for: 1m
        labels: {code: backup-damaged, severity: warning}
        annotations:
          summary: A backup is damaged or is missing blocks
          runbook: operate/troubleshooting.md#backup-damaged
      - alert: CairnNodeDown
        expr: max by (job) (cairn_meta_problem{code="node-down"}) > 0
        for: 1m
        labels: {code: node-down, severity: warning}
        annotations:
          summary: A storage node is down (no heartbeat)
          runbook: operate/troubleshooting.md#node-down
      - alert: CairnNodeWithoutDevice
        expr: max by (job) (cairn_meta_problem{code="node-without-device"}) > 0
        for: 1m
        labels: {code: node-without-device, severity: warning}
        annotations:
          summary: A storage node is running but has no device in use
          runbook: operate/troubleshooting.md#node-without-device
      - alert: CairnDeviceDown
        expr: max by (job) (cairn_meta_problem{code="device-down"}) > 0
        for: 1m
        labels: {code: device-down, severity: warning}
        annotations:
          summary: A device is down although its storage node is up
          runbook: operate/troubleshooting.md#device-down
      - alert: CairnDeviceFailed
        expr: max by (job) (cairn_meta_problem{code="device-failed"}) > 0
        for: 1m
        labels: {code: device-failed, severity: warning}
        annotations:
          summary: A device can't complete writes, or has not responded for 60 s
          runbook: operate/troubleshooting.md#device-failed
      - alert: CairnDeviceLostWrites
        expr: max by (job) (cairn_meta_problem{code="device-lost-writes"}) > 0
        for: 1m
        labels: {code: device-lost-writes, severity: critical}
        annotations:
          summary: A device came back online without writes that it had acknowledged
          runbook: operate/troubleshooting.md#device-lost-writes
      - alert: CairnDeviceRevoked
        expr: max by (job) (cairn_meta_problem{code="device-revoked"}) > 0
        for: 1m
        labels: {code: device-revoked, severity: warning}
        annotations:
          summary: A device still holds replicas, but the credential of its node was revoked
          runbook: operate/troubleshooting.md#device-revoked
      - alert: CairnDeviceDamaged
        expr: max by (job) (cairn_meta_problem{code="device-damaged"}) > 0
        for: 1m
        labels: {code: device-damaged, severity: warning}
        annotations:
          summary: A device has corrupt or unreadable data blocks or metadata
          runbook: operate/troubleshooting.md#device-damaged
      - alert: CairnNearlyFull
        expr: max by (job) (cairn_meta_problem{code="nearly-full"}) > 0
        for: 1m
        labels: {code: nearly-full, severity: warning}
        annotations:
          summary: A device is at least 80 % full, or the devices of a medium will be full within 14 days
          runbook: operate/troubleshooting.md#nearly-full
      - alert: CairnPoolFull
        expr: max by (job) (cairn_meta_problem{code="pool-full"}) > 0
        for: 1m
        labels: {code: pool-full, severity: critical}
        annotations:
          summary: A device is 95 % full, or too few devices of a medium are below 90 % to place a new volume
          runbook: operate/troubleshooting.md#pool-full
      - alert: CairnReplicasMisplaced
        expr: max by (job) (cairn_meta_problem{code="replicas-misplaced"}) > 0
        for: 1m
        labels: {code: replicas-misplaced, severity: warning}
        annotations:
          summary: Replicas no longer match their profile, labels or medium, and no suitable device is available
          runbook: operate/troubleshooting.md#replicas-misplaced
      - alert: CairnScrubOverdue
        expr: max by (job) (cairn_meta_problem{code="scrub-overdue"}) > 0
        for: 1m
        labels: {code: scrub-overdue, severity: warning}
        annotations:
          summary: A device scrub did not finish within scrub_interval
          runbook: operate/troubleshooting.md#scrub-overdue
      - alert: CairnVolumesUnavailable
        expr: max by (job) (cairn_meta_problem{code="volumes-unavailable"}) > 0
        for: 1m
        labels: {code: volumes-unavailable, severity: critical}
        annotations:
          summary: A volume is unavailable because too few replicas are reachable for a write quorum
          runbook: operate/troubleshooting.md#volumes-unavailable
      - alert: CairnOneReplicaLeft
        expr: max by (job) (cairn_meta_problem{code="one-replica-left"}) > 0
        for: 1m
        labels: {code: one-replica-left, severity: critical}
        annotations:
          summary: A replicated volume has only one replica that is in sync and reachable
          runbook: operate/troubleshooting.md#one-replica-left
      - alert: CairnVolumesDegraded
        expr: max by (job) (cairn_meta_problem{code="volumes-degraded"}) > 0
        for: 30m
        labels: {code: volumes-degraded, severity: warning}
        annotations:
          summary: A volume is degraded (fewer replicas in sync than configured)
          runbook: operate/troubleshooting.md#volumes-degraded
      - alert: CairnNoSpare
        expr: max by (job) (cairn_meta_problem{code="no-spare"}) > 0
        for: 1m
        labels: {code: no-spare, severity: warning}
        annotations:
          summary: A lost replica can't be rebuilt because no device in another failure domain has enough free space
          runbook: operate/troubleshooting.md#no-spare
      - alert: CairnVolumesDamaged
        expr: max by (job) (cairn_meta_problem{code="volumes-damaged"}) > 0
        for: 10m
        labels: {code: volumes-damaged, severity: warning}
        annotations:
          summary: A volume has corrupt blocks on a device that are not repaired yet
          runbook: operate/troubleshooting.md#volumes-damaged
      - alert: CairnRepairWorkerAtWork
        expr: max by (job) (cairn_meta_problem{code="repair-worker-at-work"}) > 0
        for: 30m
        labels: {code: repair-worker-at-work, severity: notice}
        annotations:
          summary: A storage node is repairing a volume that no guest is using
          runbook: operate/troubleshooting.md#repair-worker-at-work
      - alert: CairnGuestWaits
        expr: max by (job) (cairn_meta_problem{code="guest-waits"}) > 0
        for: 1m
        labels: {code: guest-waits, severity: critical}
        annotations:
          summary: Guest I/O has been blocked for more than 5 s
          runbook: operate/troubleshooting.md#guest-waits
      - alert: CairnOriginUnreachable
        expr: max by (job) (cairn_meta_problem{code="origin-unreachable"}) > 0
        for: 1m
        labels: {code: origin-unreachable, severity: critical}
        annotations:
          summary: No replica of a clone's origin snapshot is reachable
          runbook: operate/troubleshooting.md#origin-unreachable
      - alert: CairnScheduleFailing
        expr: max by (job) (cairn_meta_problem{code="schedule-failing"}) > 0
        for: 1m
        labels: {code: schedule-failing, severity: warning}
        annotations:
          summary: A scheduled snapshot failed
          runbook: operate/troubleshooting.md#schedule-failing
      - alert: CairnTenantFull
        expr: max by (job) (cairn_meta_problem{code="tenant-full"}) > 0
        for: 1m
        labels: {code: tenant-full, severity: notice}
        annotations:
          summary: A tenant has reached a quota
          runbook: operate/troubleshooting.md#tenant-full
      - alert: CairnVersionsMixed
        expr: max by (job) (cairn_meta_problem{code="versions-mixed"}) > 0
        for: 6h
        labels: {code: versions-mixed, severity: notice}
        annotations:
          summary: Servers are running different versions of Cairn
          runbook: operate/troubleshooting.md#versions-mixed
      - alert: CairnVolumeUnfinished
        expr: max by (job) (cairn_meta_problem{code="volume-unfinished"}) > 0
        for: 1m
        labels: {code: volume-unfinished, severity: warning}
        annotations:
          summary: A volume is incomplete because an import or a cairn volume copy was interrupted
          runbook: operate/troubleshooting.md#volume-unfinished
      - alert: CairnRecovering
        expr: max by (job) (cairn_meta_problem{code="recovering"}) > 0
        for: 1m
        labels: {code: recovering, severity: critical}
        annotations:
          summary: A metadata recovery was started and has not been finished
          runbook: operate/troubleshooting.md#recovering
      - alert: CairnMetadataBehind
        expr: max by (job) (cairn_meta_problem{code="metadata-behind"}) > 0
        for: 1m
        labels: {code: metadata-behind, severity: critical}
        annotations:
          summary: The metadata servers are running on an outdated copy of their data directories
          runbook: operate/troubleshooting.md#metadata-behind
      - alert: CairnVolumesNotServed
        expr: max by (job) (cairn_meta_problem{code="volumes-not-served"}) > 0
        for: 1m
        labels: {code: volumes-not-served, severity: warning}
        annotations:
          summary: Some volumes are offline because the metadata recovery found too few of their replicas
          runbook: operate/troubleshooting.md#volumes-not-served
      - alert: CairnNewerReplica
        expr: max by (job) (cairn_meta_problem{code="newer-replica"}) > 0
        for: 1m
        labels: {code: newer-replica, severity: warning}
        annotations:
          summary: A device came online after the metadata recovery and may have newer data than is being served
          runbook: operate/troubleshooting.md#newer-replica
      - alert: CairnOriginMissing
        expr: max by (job) (cairn_meta_problem{code="origin-missing"}) > 0
        for: 1m
        labels: {code: origin-missing, severity: warning}
        annotations:
          summary: The metadata recovery did not restore the origin snapshot of a clone
          runbook: operate/troubleshooting.md#origin-missing
      - alert: CairnAttachmentUnknown
        expr: max by (job) (cairn_meta_problem{code="attachment-unknown"}) > 0
        for: 1m
        labels: {code: attachment-unknown, severity: warning}
        annotations:
          summary: A client is using a volume but has not reported since the metadata recovery
          runbook: operate/troubleshooting.md#attachment-unknown
      - alert: CairnDeviceSlow
        expr: max by (job) (cairn_meta_problem{code="device-slow"}) > 0
        for: 1m
        labels: {code: device-slow, severity: warning}
        annotations:
          summary: A device is much slower than its peers, or than it used to be
          runbook: operate/troubleshooting.md#device-slow
      - alert: CairnExportDown
        expr: max by (job) (cairn_meta_problem{code="export-down"}) > 0
        for: 1m
        labels: {code: export-down, severity: critical}
        annotations:
          summary: An export that serves volumes to guests is down
          runbook: operate/troubleshooting.md#export-down
