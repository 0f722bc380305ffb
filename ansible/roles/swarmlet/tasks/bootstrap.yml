---
# Runs the step `swarmlet_bootstrap` of the checkout's bootstrap.sh on `swarmlet_target`, also in a dry run.
# `swarmlet_reports` then has what it reported.
- name: "Run bootstrap.sh {{ swarmlet_bootstrap[0] }}"
  ansible.builtin.command:
    argv: "{{ ['sh', '-s'] + swarmlet_bootstrap }}"
    stdin: "{{ lookup('ansible.builtin.file', swarmlet_checkout ~ '/swarmlet/install/files/bootstrap.sh') }}"
  environment:
    SWARMLET_DIRECTORY: "{{ swarmlet_target_directory }}"
  delegate_to: "{{ swarmlet_target }}"
  register: swarmlet_bootstrapped
  check_mode: false
  changed_when: swarmlet_bootstrap[0] == 'unpack' or 'swarmlet:changed=' in swarmlet_bootstrapped.stdout | default('')
