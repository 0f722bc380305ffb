---
# Runs `swarmlet_step` of swarmlet/provision/playbook.py on `swarmlet_witness`; sets `swarmlet_step_result`.
# It takes the new release's Python, since that of the release which runs there may be too old for this code.
- name: "Run the step {{ swarmlet_step[0] }}"
  ansible.builtin.command:
    argv: >-
      {{ [swarmlet_target_directory ~ '/releases/' ~ swarmlet_release ~ '/bin/python', '-I', '-m',
          'swarmlet.provision.playbook', '--timeout=' ~ swarmlet_patience_seconds] + swarmlet_step }}
  vars:
    swarmlet_target: "{{ swarmlet_witness }}"
  delegate_to: "{{ swarmlet_witness }}"
  register: swarmlet_step_result
  check_mode: false
  changed_when: swarmlet_step[0] != 'plan'
  when: swarmlet_step[0] == 'plan' or not ansible_check_mode
