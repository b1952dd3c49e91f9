name: Soak

on:
  schedule:
    - cron: 17 1 * * *
  workflow_dispatch:

permissions:
  contents: read

jobs:
  soak:
    strategy:
      fail-fast: false
      matrix:
        shard: [1, 2, 3, 4, 5, 6]
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.100-bookworm
      # The tests use io_uring, loop devices, mounts and network namespaces. Overlay mounts need a volume beneath them.
      options: --privileged --init --volume /dev:/dev --volume /var/tmp
    steps:
      - uses: actions/checkout@v5
        with:
          # The tests of upgrades build the tag in .ci/previous, if it names one.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: git clone --depth 1 https://github.com/linux-blktests/blktests /opt/blktests
      - run: .ci/verify --tier release --again --shard ${{ matrix.shard }} ${{ strategy.job-total }}
        env:
          CAIRN_BLKTESTS: /opt/blktests
