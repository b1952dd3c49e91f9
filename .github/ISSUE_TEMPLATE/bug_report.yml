name: Bug report
description: Report wrong behaviour of Cairn, or an error in its documentation.
labels: [bug]
body:
  - type: markdown
    attributes:
      value: |
        **Do not report a vulnerability here.** Follow `.github/SECURITY.md` instead. Never attach a credential file, a
        key or a token.

        If data may be lost or wrong, keep the devices, the metadata directories and the logs as they are. The cause may
        already be listed in `client/guide/reference/known-issues.md` or `client/guide/operate/troubleshooting.md`.
  - type: textarea
    id: observed
    attributes:
      label: What happened?
      description: Include the exact command, its output and its exit code, or the error that the guest saw.
    validations:
      required: true
  - type: textarea
    id: expected
    attributes:
      label: What did you expect?
    validations:
      required: true
  - type: textarea
    id: steps
    attributes:
      label: How can it be reproduced?
      description: >-
        List the steps, with `cairn dev` if possible, and any failure or change that came before. For a failure of
        `chaos`, give the command with its seed, and the commit.
    validations:
      required: true
  - type: dropdown
    id: impact
    attributes:
      label: Impact
      options:
        - Data is lost or wrong
        - A guest gets I/O errors, or hangs
        - A process crashes
        - I/O is slow
        - A command, the console or the documentation is wrong
        - Something else
    validations:
      required: true
  - type: input
    id: version
    attributes:
      label: Version
      description: The output of `cairn --version`. During an upgrade, give both versions.
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Environment
      value: |
        - Distribution, kernel and architecture:
        - Installation (package, container, source, or `cairn dev`):
        - Number of hosts, and kind of devices:
        - Frontend (vhost-user, NBD, NVMe over TCP, block device, CSI, or the library):
        - Versions of QEMU, libvirt or Kubernetes:
  - type: textarea
    id: status
    attributes:
      label: Cluster status
      description: The output of `cairn status`, and of `cairn doctor` on the affected host.
      render: text
  - type: textarea
    id: logs
    attributes:
      label: Support bundle and logs
      description: >-
        Attach the file that `cairn support-bundle` writes. It has no keys and no guest data, but it has volume names,
        labels, host names and addresses, so review it first. After a crash, also attach the output of
        `journalctl -u 'cairn-*'` from that host.
