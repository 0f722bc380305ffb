name: Bug report
description: Something does not work as the manual says. Report vulnerabilities privately, as SECURITY.md describes.
body:
  - type: textarea
    id: steps
    attributes:
      label: What did you do?
      description: The commands, and the smallest Compose file that shows the problem. Leave out secrets.
    validations:
      required: true
  - type: textarea
    id: result
    attributes:
      label: What happened, and what did you expect?
    validations:
      required: true
  - type: textarea
    id: environment
    attributes:
      label: Your swarm
      description: The output of `swarmlet version`, `swarmlet node ls` and `swarmlet status`.
      render: text
    validations:
      required: true
  - type: textarea
    id: log
    attributes:
      label: The daemon's log
      description: The relevant lines of `journalctl -u swarmlet`.
      render: text
