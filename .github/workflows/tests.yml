# Most targets of `make test-all` as parallel jobs. This workflow passes actionlint, but has not run on GitHub yet.
name: Tests

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 4 * * 1"  # On Mondays, only the job `newest` runs.
  workflow_dispatch:
    inputs:
      gpu:
        description: Run `make test-gpu` on your own runner with the label `gpu`, instead of the other tests
        type: boolean
        default: false
      recipe:
        description: The recipe that the GPU job rehearses. The default fits a 24 GB GPU.
        type: string
        default: wan-trial

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event.pull_request.number || github.run_id }}
  cancel-in-progress: true

jobs:
  cpu:
    name: make ${{ matrix.target }}
    if: ${{ !inputs.gpu && github.event_name != 'schedule' }}
    runs-on: ubuntu-24.04  # Its image includes Chrome, PostgreSQL and a C++ compiler.
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        target: [lint, site, test, test-simulated-gpu, test-gpu-memory, test-jobs, test-distributed, test-studies, test-image]
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
        if: matrix.target != 'test-image'  # The image needs a portable Python, which `make setup` then downloads.
      - uses: actions/setup-node@v6
        with:
          node-version: 26
      # GitHub promises 14 GB. The environment takes 6 GB, the tests write more, and Ray rejects a nearly full disk.
      - name: Free disk space
        if: startsWith(matrix.target, 'test')
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - uses: mamba-org/setup-micromamba@v2  # The next step installs MinIO and Helm with it.
      - run: .ci/install-programs
      - run: sudo apt-get update && sudo apt-get install --yes buildah debootstrap debian-archive-keyring
        if: matrix.target == 'test-image'
      - run: make setup
      - run: ${AS_ROOT:+sudo --preserve-env env "PATH=$PATH"} make "$TARGET"
        env:
          # The distributed tests create a namespace for each host, and the image is built in a chroot.
          AS_ROOT: ${{ contains(fromJSON('["test-distributed", "test-image"]'), matrix.target) && 'yes' || '' }}
          TARGET: ${{ matrix.target }}
          STRICT_SKIPS: "1"

  # A plain `pip install .` ignores the locks, so a library's new release reaches users before it reaches the job above.
  newest:
    name: make test-newest
    if: ${{ !inputs.gpu && (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet
      - run: sudo apt-get update && sudo apt-get install --yes libgl1  # The unlocked OpenCV needs it.
      - run: make test-newest

  gpu:
    name: make test-gpu
    if: inputs.gpu  # Only a manual start sets it.
    runs-on: [self-hosted, linux, gpu]
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - run: make test-gpu
        env:
          RECIPE: ${{ inputs.recipe }}
