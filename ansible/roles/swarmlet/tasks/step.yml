---
# Runs `swarmlet_step` of swarmlet/cli/provision/playbook.py on a manager; sets `swarmlet_step_result`.
- name: "Run a step of node upgrade: {{ swarmlet_step[0] }}"
  ansible.builtin.script:
    cmd: "{{ ([swarmlet_steps, '--timeout', swarmlet_patience_seconds] + swarmlet_step) | map('quote') | join(' ') }}"
    executable: "{{ hostvars[swarmlet_witness].swarmlet_directory | default(swarmlet_directory) }}/current/bin/python"
  delegate_to: "{{ swarmlet_witness }}"
  register: swarmlet_step_result
  changed_when: swarmlet_step[0] in ['begin', 'finish']
  check_mode: false
  when: swarmlet_step[0] == 'plan' or not ansible_check_mode
