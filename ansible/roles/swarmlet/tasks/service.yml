---
# Adjusts the service of the release that is selected. It restarts the daemon if needed, while tasks run on.
- name: Set up the service, and start it
  ansible.builtin.command:
    argv: >-
      {{ [swarmlet_program, 'system', 'install'] + (['--dry-run'] if ansible_check_mode else []) + swarmlet_install_flags }}
  register: swarmlet_installed
  changed_when: ('Nothing to change' not in swarmlet_installed.stdout | default(''))
  # The next task has the advice for a dead daemon.
  failed_when: swarmlet_installed.rc != 0 and 'broken' not in swarmlet_host
  check_mode: false
  # So that the managers keep a majority.
  throttle: 1

- name: Say that a dead daemon has not started
  ansible.builtin.fail:
    msg: >-
      Swarmlet does not start on {{ inventory_hostname }}: {{ swarmlet_installed.stderr or swarmlet_installed.msg }}
      Run upgrade.yml, which installs it again, unless the cause is a setting of the inventory.
  when: swarmlet_installed.rc != 0

- name: Show its warnings
  ansible.builtin.debug:
    var: swarmlet_installed.stderr_lines
  when: swarmlet_installed.stderr != ''
