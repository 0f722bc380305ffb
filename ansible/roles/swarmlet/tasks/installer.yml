---
# Sets `swarmlet_installer`, whose `rc` is 0 if `swarmlet_program` exists and has `system install`.
- name: Ask the release for its installer
  ansible.builtin.command:
    argv: ["{{ swarmlet_program }}", system, install, --dry-run, --help]
  register: swarmlet_installer
  changed_when: false
  failed_when: false
  check_mode: false
