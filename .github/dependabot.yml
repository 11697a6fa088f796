version: 2
updates:
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: weekly
    groups:
      actions:
        patterns: ["*"]
  - package-ecosystem: pip
    directory: /
    schedule:
      interval: weekly
    # The lower bounds are the oldest supported versions, so only upper bounds and pins should move.
    versioning-strategy: increase-if-necessary
