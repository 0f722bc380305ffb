---
- name: See whether the release installs itself
  ansible.builtin.include_tasks: installer.yml

# It restarts the daemon if needed, while tasks run on. One host at a time, so that managers keep a majority.
- name: Set up the service, and start it
  ansible.builtin.command:
    argv: >-
      {{ [swarmlet_program, 'system', 'install'] + (['--dry-run'] if ansible_check_mode else [])
         + (['--as-docker'] if swarmlet_as_docker | bool else [])
         + ([] if swarmlet_kernel_settings | bool else ['--no-kernel-settings']) }}
  register: swarmlet_installed
  changed_when: ('Nothing to change' not in swarmlet_installed.stdout)
  check_mode: false
  throttle: 1
  when: swarmlet_installer.rc == 0

- name: Show its warnings
  ansible.builtin.debug:
    var: swarmlet_installed.stderr_lines
  when: swarmlet_installed.stderr | default('') != ''
