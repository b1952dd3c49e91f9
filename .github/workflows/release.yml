name: Release

on:
  push:
    tags: ["v[0-9]*"]

permissions:
  contents: read

# Each release builds on the published files of the previous one.
concurrency: release

jobs:
  release:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # This environment holds the secrets: see "Make a release" in CONTRIBUTING.md.
    environment: release
    container:
      # The binaries require the glibc on which they are built, so this is the oldest supported system.
      image: rust:1.100-bookworm
      # The training run for profile-guided optimisation uses io_uring and shared memory.
      options: --security-opt seccomp=unconfined --shm-size 4g --init
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: client/deploy/install-tools
      - name: Import the signing key
        run: gpg --batch --import <<<"$KEY"
        env:
          KEY: ${{ secrets.SIGNING_KEY }}
      - run: client/deploy/release "${GITHUB_REF_NAME#v}"
      - name: Install the credentials for the upload
        run: |
          install -D -m 600 /dev/stdin ~/.config/containers/auth.json <<<"$REGISTRY_AUTH"
          install -D -m 600 /dev/stdin ~/.config/rclone/rclone.conf <<<"$RCLONE_CONF"
        env:
          REGISTRY_AUTH: ${{ secrets.REGISTRY_AUTH }}
          RCLONE_CONF: ${{ secrets.RCLONE_CONF }}
      - run: client/deploy/publish
      - name: Keep the files, so that an interrupted upload can be repeated by hand
        if: failure() || cancelled()
        uses: actions/upload-artifact@v4
        with:
          name: upload
          path: target/upload
