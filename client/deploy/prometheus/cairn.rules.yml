# Alerts for Cairn: one for each problem code. They assume one Prometheus job per cluster.
# The label `subject` names the affected node, device, volume or other object. `cairn health mute` silences an alert.
# `runbook_url` leads to the console: set the external label `cairn_console` to its address.
groups:
  - name: cairn
    rules:
      # A single partitioned server also reports no leader, and if all servers are down, none reports anything.
      - alert: CairnNoLeader
        expr: >-
          max by (job, code) (last_over_time(cairn_meta_problem{code="no-leader"}[1d]))
          unless on (job) max by (job) (cairn_meta_leader) == 1
        for: 1m
        labels: {code: no-leader, severity: critical}
        annotations:
          summary: The metadata servers have no quorum because a majority is down or they can't reach each other
          runbook_url: &runbook >-
            {{ or $externalLabels.cairn_console "http://127.0.0.1:7480" }}/guide?name=troubleshooting#{{ $labels.code }}
      - alert: CairnHealthUnknown
        expr: max by (job, code, subject) (cairn_meta_problem{code="health-unknown"}) > 0
        for: 5m
        labels: {code: health-unknown, severity: warning}
        annotations:
          summary: Cluster health is unknown (the metadata leader is not responding, or was just elected)
          runbook_url: *runbook
      # Only nodes and clients can detect this problem; the metadata servers do not report it.
      - alert: CairnWrongCluster
        expr: >-
          max by (job, code, subject) (label_replace(label_replace(
          cairn_node_wrong_cluster > 0 or cairn_client_wrong_cluster > 0,
          "code", "wrong-cluster", "", ""), "subject", "$1", "instance", "(.*)"))
        for: 1m
        labels: {code: wrong-cluster, severity: critical}
        annotations:
          summary: Nodes or exports reach metadata servers of a different cluster, or from before a recovery
          runbook_url: *runbook
      - alert: CairnMetaDown
        expr: max by (job, code, subject) (cairn_meta_problem{code="meta-down"}) > 0
        for: 1m
        labels: {code: meta-down, severity: warning}
        annotations:
          summary: A metadata server is not responding to the leader
          runbook_url: *runbook
      - alert: CairnMetaFew
        expr: max by (job, code, subject) (cairn_meta_problem{code="meta-few"}) > 0
        for: 30m
        labels: {code: meta-few, severity: warning}
        annotations:
          summary: The cluster has fewer than three metadata servers
          runbook_url: *runbook
      - alert: CairnRootExposed
        expr: max by (job, code, subject) (cairn_meta_problem{code="root-exposed"}) > 0
        for: 30m
        labels: {code: root-exposed, severity: warning}
        annotations:
          summary: A removed host still has a valid cluster key
          runbook_url: *runbook
      - alert: CairnMetaSlow
        expr: max by (job, code, subject) (cairn_meta_problem{code="meta-slow"}) > 0
        for: 1m
        labels: {code: meta-slow, severity: warning}
        annotations:
          summary: Metadata commits are slow (every recent commit took more than 0.5 s)
          runbook_url: *runbook
      - alert: CairnMetaDiskLow
        expr: max by (job, code, subject) (cairn_meta_problem{code="meta-disk-low"}) > 0
        for: 1m
        labels: {code: meta-disk-low, severity: warning}
        annotations:
          summary: The file system of a metadata server is low on space or inodes
          runbook_url: *runbook
      - alert: CairnMetaDiskFull
        expr: max by (job, code, subject) (cairn_meta_problem{code="meta-disk-full"}) > 0
        for: 1m
        labels: {code: meta-disk-full, severity: critical}
        annotations:
          summary: The file system of a metadata server is full, and the server runs on its reserve
          runbook_url: *runbook
      - alert: CairnClockWrong
        expr: max by (job, code, subject) (cairn_meta_problem{code="clock-wrong"}) > 0
        for: 1m
        labels: {code: clock-wrong, severity: warning}
        annotations:
          summary: Clock skew detected between the metadata servers
          runbook_url: *runbook
      - alert: CairnBackupOld
        expr: max by (job, code, subject) (cairn_meta_problem{code="backup-old"}) > 0
        for: 1m
        labels: {code: backup-old, severity: warning}
        annotations:
          summary: The cluster metadata has not been backed up for 26 hours
          runbook_url: *runbook
      - alert: CairnReceiverFailing
        expr: max by (job, code, subject) (cairn_meta_problem{code="receiver-failing"}) > 0
        for: 1m
        labels: {code: receiver-failing, severity: warning}
        annotations:
          summary: Notifications or heartbeats can't be delivered to a receiver
          runbook_url: *runbook
      - alert: CairnNoMover
        expr: max by (job, code, subject) (cairn_meta_problem{code="no-mover"}) > 0
        for: 1m
        labels: {code: no-mover, severity: warning}
        annotations:
          summary: No running backup mover is configured for a store that a job or schedule needs
          runbook_url: *runbook
      - alert: CairnStoreFull
        expr: max by (job, code, subject) (cairn_meta_problem{code="store-full"}) > 0
        for: 1m
        labels: {code: store-full, severity: warning}
        annotations:
          summary: A backup has failed because its store is full
          runbook_url: *runbook
      - alert: CairnStoreNearlyFull
        expr: max by (job, code, subject) (cairn_meta_problem{code="store-nearly-full"}) > 0
        for: 1m
        labels: {code: store-nearly-full, severity: warning}
        annotations:
          summary: A backup store has little free space left
          runbook_url: *runbook
      - alert: CairnBackupFailing
        expr: max by (job, code, subject) (cairn_meta_problem{code="backup-failing"}) > 0
        for: 1m
        labels: {code: backup-failing, severity: warning}
        annotations:
          summary: The last backup of a volume, or the last sweep (garbage collection) of a backup store, failed
          runbook_url: *runbook
      - alert: CairnBackupLate
        expr: max by (job, code, subject) (cairn_meta_problem{code="backup-late"}) > 0
        for: 1m
        labels: {code: backup-late, severity: warning}
        annotations:
          summary: The latest backup of a volume is older than two intervals of its schedule
          runbook_url: *runbook
      - alert: CairnBackupUnscheduled
        expr: max by (job, code, subject) (cairn_meta_problem{code="backup-unscheduled"}) > 0
        for: 1m
        labels: {code: backup-unscheduled, severity: warning}
        annotations:
          summary: A volume had scheduled backups, and has no backup schedule now
          runbook_url: *runbook
      - alert: CairnProtectionLacking
        expr: max by (job, code, subject) (cairn_meta_problem{code="protection-lacking"}) > 0
        for: 1m
        labels: {code: protection-lacking, severity: warning}
        annotations:
          summary: A volume has less protection than is requested for it
          runbook_url: *runbook
      - alert: CairnBackupDamaged
        expr: max by (job, code, subject) (cairn_meta_problem{code="backup-damaged"}) > 0
        for: 1m
        labels: {code: backup-damaged, severity: warning}
        annotations:
          summary: A backup is damaged or is missing blocks
          runbook_url: *runbook
      - alert: CairnMirrorSplit
        expr: max by (job, code, subject) (cairn_meta_problem{code="mirror-split"}) > 0
        for: 1m
        labels: {code: mirror-split, severity: critical}
        annotations:
          summary: Both clusters are the primary of a mirror (split brain)
          runbook_url: *runbook
      - alert: CairnMirrorNoPrimary
        expr: max by (job, code, subject) (cairn_meta_problem{code="mirror-no-primary"}) > 0
        for: 1m
        labels: {code: mirror-no-primary, severity: warning}
        annotations:
          summary: A mirror has no primary, or its role is undecided after a recovery
          runbook_url: *runbook
      - alert: CairnMirrorFailing
        expr: max by (job, code, subject) (cairn_meta_problem{code="mirror-failing"}) > 0
        for: 1m
        labels: {code: mirror-failing, severity: warning}
        annotations:
          summary: The rounds of a mirror fail, or its peer is unreachable
          runbook_url: *runbook
      - alert: CairnMirrorLate
        expr: max by (job, code, subject) (cairn_meta_problem{code="mirror-late"}) > 0
        for: 1m
        labels: {code: mirror-late, severity: warning}
        annotations:
          summary: The last complete point of a mirror is older than two intervals
          runbook_url: *runbook
      - alert: CairnNodeDown
        expr: max by (job, code, subject) (cairn_meta_problem{code="node-down"}) > 0
        for: 1m
        labels: {code: node-down, severity: warning}
        annotations:
          summary: A storage node is down (no heartbeat)
          runbook_url: *runbook
      - alert: CairnNodeWithoutDevice
        expr: max by (job, code, subject) (cairn_meta_problem{code="node-without-device"}) > 0
        for: 1m
        labels: {code: node-without-device, severity: warning}
        annotations:
          summary: A storage node is running but has no device in use
          runbook_url: *runbook
      - alert: CairnDeviceDown
        expr: max by (job, code, subject) (cairn_meta_problem{code="device-down"}) > 0
        for: 1m
        labels: {code: device-down, severity: warning}
        annotations:
          summary: A device is down although its storage node is up
          runbook_url: *runbook
      - alert: CairnDeviceFailed
        expr: max by (job, code, subject) (cairn_meta_problem{code="device-failed"}) > 0
        for: 1m
        labels: {code: device-failed, severity: warning}
        annotations:
          summary: A device can't complete writes, or has not responded for 60 s
          runbook_url: *runbook
      - alert: CairnDeviceLostWrites
        expr: max by (job, code, subject) (cairn_meta_problem{code="device-lost-writes"}) > 0
        for: 1m
        labels: {code: device-lost-writes, severity: critical}
        annotations:
          summary: A device came back online without writes that it had acknowledged
          runbook_url: *runbook
      - alert: CairnDeviceRevoked
        expr: max by (job, code, subject) (cairn_meta_problem{code="device-revoked"}) > 0
        for: 1m
        labels: {code: device-revoked, severity: warning}
        annotations:
          summary: A device still holds replicas, but the credential of its node was revoked
          runbook_url: *runbook
      - alert: CairnDiskWarning
        expr: max by (job, code, subject) (cairn_meta_problem{code="disk-warning"}) > 0
        for: 1m
        labels: {code: disk-warning, severity: warning}
        annotations:
          summary: A disk reports a SMART or NVMe warning
          runbook_url: *runbook
      - alert: CairnDiskWorn
        expr: max by (job, code, subject) (cairn_meta_problem{code="disk-worn"}) > 0
        for: 1m
        labels: {code: disk-worn, severity: warning}
        annotations:
          summary: A disk has used at least 90 % of its rated write endurance
          runbook_url: *runbook
      - alert: CairnDuplicateIdentity
        expr: max by (job, code, subject) (cairn_meta_problem{code="duplicate-identity"}) > 0
        for: 1m
        labels: {code: duplicate-identity, severity: warning}
        annotations:
          summary: Two processes claim the same device, name or id, as after a host was cloned
          runbook_url: *runbook
      - alert: CairnNoRebuildRoom
        expr: max by (job, code, subject) (cairn_meta_problem{code="no-rebuild-room"}) > 0
        for: 30m
        labels: {code: no-rebuild-room, severity: notice}
        annotations:
          summary: The other hosts lack the space to rebuild the replicas of a lost host
          runbook_url: *runbook
      - alert: CairnNoOverwriteRoom
        expr: max by (job, code, subject) (cairn_meta_problem{code="no-overwrite-room"}) > 0
        for: 30m
        labels: {code: no-overwrite-room, severity: notice}
        annotations:
          summary: The data fits only because it is compressed, so overwrites can fill the devices
          runbook_url: *runbook
      - alert: CairnDeviceDamaged
        expr: max by (job, code, subject) (cairn_meta_problem{code="device-damaged"}) > 0
        for: 1m
        labels: {code: device-damaged, severity: warning}
        annotations:
          summary: A device has corrupt or unreadable data blocks or metadata
          runbook_url: *runbook
      - alert: CairnNearlyFull
        expr: max by (job, code, subject) (cairn_meta_problem{code="nearly-full"}) > 0
        for: 1m
        labels: {code: nearly-full, severity: warning}
        annotations:
          summary: A device is at least 80 % full, or the devices of a medium will be full within 14 days
          runbook_url: *runbook
      - alert: CairnPoolFull
        expr: max by (job, code, subject) (cairn_meta_problem{code="pool-full"}) > 0
        for: 1m
        labels: {code: pool-full, severity: critical}
        annotations:
          summary: A device is 95 % full, or too few devices of a medium are below 90 % to place a new volume
          runbook_url: *runbook
      - alert: CairnReplicasMisplaced
        expr: max by (job, code, subject) (cairn_meta_problem{code="replicas-misplaced"}) > 0
        for: 1m
        labels: {code: replicas-misplaced, severity: warning}
        annotations:
          summary: Replicas no longer match their profile, labels or medium, and no suitable device is available
          runbook_url: *runbook
      - alert: CairnScrubOverdue
        expr: max by (job, code, subject) (cairn_meta_problem{code="scrub-overdue"}) > 0
        for: 1m
        labels: {code: scrub-overdue, severity: warning}
        annotations:
          summary: A device scrub did not finish within scrub_interval
          runbook_url: *runbook
      - alert: CairnCompressionBehind
        expr: max by (job, code, subject) (cairn_meta_problem{code="compression-behind"}) > 0
        for: 1m
        labels: {code: compression-behind, severity: warning}
        annotations:
          summary: Cold data has waited too long for compression on a device
          runbook_url: *runbook
      - alert: CairnVolumesUnavailable
        expr: max by (job, code, subject) (cairn_meta_problem{code="volumes-unavailable"}) > 0
        for: 1m
        labels: {code: volumes-unavailable, severity: critical}
        annotations:
          summary: A volume is unavailable because too few replicas are reachable for a write quorum
          runbook_url: *runbook
      - alert: CairnWritesMissing
        expr: max by (job, code, subject) (cairn_meta_problem{code="writes-missing"}) > 0
        for: 1m
        labels: {code: writes-missing, severity: critical}
        annotations:
          summary: A volume may lack acknowledged writes, and waits for a device or an operator
          runbook_url: *runbook
      - alert: CairnOneReplicaLeft
        expr: max by (job, code, subject) (cairn_meta_problem{code="one-replica-left"}) > 0
        for: 1m
        labels: {code: one-replica-left, severity: critical}
        annotations:
          summary: A replicated volume has only one replica that is in sync and reachable
          runbook_url: *runbook
      - alert: CairnVolumesDegraded
        expr: max by (job, code, subject) (cairn_meta_problem{code="volumes-degraded"}) > 0
        for: 30m
        labels: {code: volumes-degraded, severity: warning}
        annotations:
          summary: A volume is degraded (fewer replicas in sync than configured)
          runbook_url: *runbook
      - alert: CairnNoSpare
        expr: max by (job, code, subject) (cairn_meta_problem{code="no-spare"}) > 0
        for: 1m
        labels: {code: no-spare, severity: warning}
        annotations:
          summary: A lost replica can't be rebuilt because no device in another failure domain has enough free space
          runbook_url: *runbook
      - alert: CairnAdmissionNeeded
        expr: max by (job, code, subject) (cairn_meta_problem{code="admission-needed"}) > 0
        for: 1m
        labels: {code: admission-needed, severity: warning}
        annotations:
          summary: A locked snapshot needs a storage node whose credential is not admitted
          runbook_url: *runbook
      - alert: CairnVolumesDamaged
        expr: max by (job, code, subject) (cairn_meta_problem{code="volumes-damaged"}) > 0
        for: 10m
        labels: {code: volumes-damaged, severity: warning}
        annotations:
          summary: A volume has corrupt blocks on a device that are not repaired yet
          runbook_url: *runbook
      - alert: CairnRepairWorkerAtWork
        expr: max by (job, code, subject) (cairn_meta_problem{code="repair-worker-at-work"}) > 0
        for: 30m
        labels: {code: repair-worker-at-work, severity: notice}
        annotations:
          summary: A storage node is repairing a volume that no guest is using
          runbook_url: *runbook
      - alert: CairnGuestWaits
        expr: max by (job, code, subject) (cairn_meta_problem{code="guest-waits"}) > 0
        for: 1m
        labels: {code: guest-waits, severity: critical}
        annotations:
          summary: Guest I/O has been blocked for more than 5 s
          runbook_url: *runbook
      - alert: CairnGuestErrors
        expr: max by (job, code, subject) (cairn_meta_problem{code="guest-errors"}) > 0
        for: 1m
        labels: {code: guest-errors, severity: critical}
        annotations:
          summary: A guest has received an I/O error
          runbook_url: *runbook
      - alert: CairnOriginUnreachable
        expr: max by (job, code, subject) (cairn_meta_problem{code="origin-unreachable"}) > 0
        for: 1m
        labels: {code: origin-unreachable, severity: critical}
        annotations:
          summary: No replica of a clone's origin snapshot is reachable
          runbook_url: *runbook
      - alert: CairnScheduleFailing
        expr: max by (job, code, subject) (cairn_meta_problem{code="schedule-failing"}) > 0
        for: 1m
        labels: {code: schedule-failing, severity: warning}
        annotations:
          summary: A scheduled snapshot failed
          runbook_url: *runbook
      - alert: CairnTenantGuests
        expr: max by (job, code, subject) (cairn_meta_problem{code="tenant-guests"}) > 0
        for: 1m
        labels: {code: tenant-guests, severity: notice}
        annotations:
          summary: Guests of a tenant are blocked or have received errors, and the tenant may be the cause
          runbook_url: *runbook
      - alert: CairnTenantFull
        expr: max by (job, code, subject) (cairn_meta_problem{code="tenant-full"}) > 0
        for: 1m
        labels: {code: tenant-full, severity: notice}
        annotations:
          summary: A tenant has reached a quota
          runbook_url: *runbook
      - alert: CairnServiceImpaired
        expr: max by (job, code, subject) (cairn_meta_problem{code="service-impaired"}) > 0
        for: 1m
        labels: {code: service-impaired, severity: warning}
        annotations:
          summary: A service runs without an optional part, such as its metrics port or its log file
          runbook_url: *runbook
      - alert: CairnServiceFallback
        expr: max by (job, code, subject) (cairn_meta_problem{code="service-fallback"}) > 0
        for: 1h
        labels: {code: service-fallback, severity: notice}
        annotations:
          summary: A service uses a slower or less robust fallback
          runbook_url: *runbook
      - alert: CairnVolumeSlow
        expr: max by (job, code, subject) (cairn_meta_problem{code="volume-slow"}) > 0
        for: 1m
        labels: {code: volume-slow, severity: warning}
        annotations:
          summary: The I/O of a volume takes far longer than usual
          runbook_url: *runbook
      - alert: CairnVersionsMixed
        expr: max by (job, code, subject) (cairn_meta_problem{code="versions-mixed"}) > 0
        for: 6h
        labels: {code: versions-mixed, severity: notice}
        annotations:
          summary: Servers are running different versions of Cairn
          runbook_url: *runbook
      - alert: CairnFewReplicas
        expr: max by (job, code, subject) (cairn_meta_problem{code="few-replicas"}) > 0
        for: 30m
        labels: {code: few-replicas, severity: notice}
        annotations:
          summary: A volume has fewer replicas than its profile or the cluster's default
          runbook_url: *runbook
      - alert: CairnVolumeUnfinished
        expr: max by (job, code, subject) (cairn_meta_problem{code="volume-unfinished"}) > 0
        for: 1m
        labels: {code: volume-unfinished, severity: warning}
        annotations:
          summary: An import or a copy of a volume was interrupted, or a metadata recovery has lost its settings
          runbook_url: *runbook
      - alert: CairnRecovering
        expr: max by (job, code, subject) (cairn_meta_problem{code="recovering"}) > 0
        for: 1m
        labels: {code: recovering, severity: critical}
        annotations:
          summary: A metadata recovery was started and has not been finished
          runbook_url: *runbook
      - alert: CairnMetadataBehind
        expr: max by (job, code, subject) (cairn_meta_problem{code="metadata-behind"}) > 0
        for: 1m
        labels: {code: metadata-behind, severity: critical}
        annotations:
          summary: The metadata servers are running on an outdated copy of their data directories
          runbook_url: *runbook
      - alert: CairnVolumesNotServed
        expr: max by (job, code, subject) (cairn_meta_problem{code="volumes-not-served"}) > 0
        for: 1m
        labels: {code: volumes-not-served, severity: warning}
        annotations:
          summary: Some volumes are offline because the metadata recovery found too few of their replicas
          runbook_url: *runbook
      - alert: CairnNewerReplica
        expr: max by (job, code, subject) (cairn_meta_problem{code="newer-replica"}) > 0
        for: 1m
        labels: {code: newer-replica, severity: warning}
        annotations:
          summary: A device came online after the metadata recovery and may have newer data than is being served
          runbook_url: *runbook
      - alert: CairnOriginMissing
        expr: max by (job, code, subject) (cairn_meta_problem{code="origin-missing"}) > 0
        for: 1m
        labels: {code: origin-missing, severity: warning}
        annotations:
          summary: The metadata recovery did not restore the origin snapshot of a clone
          runbook_url: *runbook
      - alert: CairnAttachmentUnknown
        expr: max by (job, code, subject) (cairn_meta_problem{code="attachment-unknown"}) > 0
        for: 1m
        labels: {code: attachment-unknown, severity: warning}
        annotations:
          summary: A client is using a volume but has not reported since the metadata recovery
          runbook_url: *runbook
      - alert: CairnDeviceSlow
        expr: max by (job, code, subject) (cairn_meta_problem{code="device-slow"}) > 0
        for: 1m
        labels: {code: device-slow, severity: warning}
        annotations:
          summary: A device is much slower than its peers, or than it used to be
          runbook_url: *runbook
      - alert: CairnPathFailing
        expr: max by (job, code, subject) (cairn_meta_problem{code="path-failing"}) > 0
        for: 1m
        labels: {code: path-failing, severity: warning}
        annotations:
          summary: A network path between two running processes is failing
          runbook_url: *runbook
      - alert: CairnCopyStalled
        expr: max by (job, code, subject) (cairn_meta_problem{code="copy-stalled"}) > 0
        for: 1m
        labels: {code: copy-stalled, severity: warning}
        annotations:
          summary: A rebuild or a move of a replica makes no progress
          runbook_url: *runbook
      - alert: CairnExportDown
        expr: max by (job, code, subject) (cairn_meta_problem{code="export-down"}) > 0
        for: 1m
        labels: {code: export-down, severity: critical}
        annotations:
          summary: An export that serves volumes to guests is down
          runbook_url: *runbook
      - alert: CairnNvmePathMissing
        expr: max by (job, code, subject) (cairn_meta_problem{code="nvme-path-missing"}) > 0
        for: 1m
        labels: {code: nvme-path-missing, severity: critical}
        annotations:
          summary: An NVMe host has no path to the export that serves its volume
          runbook_url: *runbook
      - alert: CairnNvmePathDown
        expr: max by (job, code, subject) (cairn_meta_problem{code="nvme-path-down"}) > 0
        for: 1m
        labels: {code: nvme-path-down, severity: warning}
        annotations:
          summary: Volumes have lost an NVMe path
          runbook_url: *runbook
      - alert: CairnNvmeDenialPending
        expr: max by (job, code, subject) (cairn_meta_problem{code="nvme-denial-pending"}) > 0
        for: 1m
        labels: {code: nvme-denial-pending, severity: warning}
        annotations:
          summary: A denied NVMe host may still write to a volume
          runbook_url: *runbook
      - alert: CairnNvmeHostsUnconfirmed
        expr: max by (job, code, subject) (cairn_meta_problem{code="nvme-hosts-unconfirmed"}) > 0
        for: 1m
        labels: {code: nvme-hosts-unconfirmed, severity: warning}
        annotations:
          summary: NVMe hosts must be allowed again after a metadata recovery
          runbook_url: *runbook
