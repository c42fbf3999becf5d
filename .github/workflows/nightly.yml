name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  CARGO_TERM_COLOR: always

jobs:
  # Users of the library do not get our lockfiles, but the newest versions that Cargo.toml allows.
  newest-dependencies:
    name: Every check with the newest dependencies
    runs-on: ubuntu-latest
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
        with: { components: "rustfmt, clippy" }
      - uses: taiki-e/install-action@nextest
      - uses: mamba-org/setup-micromamba@v3
      - run: sudo apt-get update && sudo apt-get install -y valgrind # its test is skipped without it
      - name: Update every lockfile
        env:
          CARGO_RESOLVER_INCOMPATIBLE_RUST_VERSIONS: allow # also versions that need more than our rust-version
        run: |
          for crate in . benches examples/services fuzz; do
              cargo update --manifest-path "$crate/Cargo.toml"
          done
      - run: bash .ci/run

  simulation:
    name: Long simulation
    runs-on: ubuntu-latest
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - name: New seeds in every run
        run: |
          count=8000 # at up to a CPU second for each seed, under half of the time limit on two cores
          export REDLATCH_SEEDS=$(((GITHUB_RUN_NUMBER - 1) * count))..$((GITHUB_RUN_NUMBER * count))
          echo "seeds $REDLATCH_SEEDS"
          cargo test -p redlatch --profile simulation --lib simulation

  model:
    name: Large search of the model
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - run: cargo run --release -p model -- --deep

  soak:
    name: Soak
    runs-on: ubuntu-latest
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
        with: { workspaces: benches }
      - run: ./scripts/soak 600

  compat:
    name: Compatibility with the last release
    runs-on: ubuntu-latest
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with: { fetch-depth: 0 }
      - uses: dtolnay/rust-toolchain@stable
      - run: ./scripts/compat

  mutants:
    name: Mutants of what changed
    runs-on: ubuntu-latest
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v7
        with: { fetch-depth: 0 }
      - uses: dtolnay/rust-toolchain@stable
      - uses: Swatinem/rust-cache@v2
      - uses: taiki-e/install-action@v2
        with: { tool: "cargo-mutants,nextest" }
      - run: ./scripts/ensure-redis
      - name: What changed since yesterday
        run: |
          before=$(git rev-list -1 --before="24 hours ago" HEAD)
          git diff "${before:-$(git hash-object -t tree /dev/null)}" HEAD -- 'src/*.rs' 'src/**/*.rs' > changed.diff
      - name: Without servers, as in .cargo/mutants.toml
        run: if [ -s changed.diff ]; then cargo mutants --in-diff changed.diff || [ $? = 2 ]; fi
      - name: Those that were missed, with every test
        env: { REDLATCH_SEEDS: full }
        run: |
          if [ -s changed.diff ]; then
              cargo mutants --no-config --iterate --in-diff changed.diff --features serde,metrics,cli \
                  --profile simulation --test-tool nextest --exclude-re 'impl (fmt::)?(Debug|Display)'
          fi
