name: Publish

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v5
        with:
          fetch-depth: 0 # the upgrade tests take earlier releases from the history
          persist-credentials: false
      - name: Check the description, which cannot be edited on PyPI
        run: |
          status=0
          if ! grep '^Repository = "https://' pyproject.toml | grep -qv OWNER/NAME; then
            echo "::error::Set Repository = \"https://github.com/$GITHUB_REPOSITORY\" under [project.urls] in pyproject.toml."
            status=1
          fi
          if grep -qizE 'not\s+on\s+PyPI' README.md; then
            echo '::error::README.md still says "not on PyPI". Replace the instructions to install from a clone.'
            status=1
          fi
          if ! grep -m1 'pip install' README.md | grep -qE " ['\"]?sqlalchemy-brooq\[demo]"; then
            echo "::error::The first command of README.md must install 'sqlalchemy-brooq[demo]': a reader on PyPI has no clone."
            status=1
          fi
          exit "$status"
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: .ci/run

  build:
    needs: test
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - uses: actions/setup-python@v6
        with:
          python-version: "3.11"
      - run: python -m pip install tox
      - run: tox run -e release
      - name: Check that the tag matches the version
        run: ls "dist/sqlalchemy_brooq-${GITHUB_REF_NAME#v}.tar.gz"
      - uses: actions/upload-artifact@v7
        with:
          name: dist
          path: dist/
          if-no-files-found: error

  # A separate job, so that no dependency runs with the right to publish.
  publish:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    environment: pypi
    permissions:
      id-token: write # for trusted publishing
    steps:
      - uses: actions/download-artifact@v8
        with:
          name: dist
          path: dist/
      - uses: pypa/gh-action-pypi-publish@release/v1
