---
# Sets `swarmlet_answering`, the managers of the inventory that are in a swarm; `swarmlet_seed`, the first of
# them, or ""; and `swarmlet_unsure`, those that did not say whether they are in one.
- name: Ask all managers, whatever this run is limited to, whether they are in a swarm
  ansible.builtin.command: swarmlet system info --format json
  delegate_to: "{{ item }}"
  loop: "{{ groups['managers'] }}"
  run_once: true
  register: swarmlet_asked
  changed_when: false
  check_mode: false
  failed_when: false
  ignore_unreachable: true
  # Else one that is unreachable ends the run without a word.
  ignore_errors: true

- name: Choose one that is
  ansible.builtin.set_fact:
    swarmlet_answering: "{{ swarmlet_members }}"
    swarmlet_seed: "{{ swarmlet_members | first | default('') }}"
    swarmlet_unsure: "{{ groups['managers'] | difference(swarmlet_members + swarmlet_outside + swarmlet_bare) }}"
  vars:
    swarmlet_answers: "{{ swarmlet_asked.results | selectattr('stdout', 'defined') | selectattr('rc', 'defined') }}"
    swarmlet_members: >-
      {{ swarmlet_answers | selectattr('stdout', 'search', '"ControlAvailable": ?true') | map(attribute='item') | list }}
    swarmlet_outside: >-
      {{ swarmlet_answers | selectattr('stdout', 'search', '"LocalNodeState": ?"inactive"') | map(attribute='item') | list }}
    # ENOENT: Swarmlet is not installed there.
    swarmlet_bare: "{{ swarmlet_answers | selectattr('rc', 'equalto', 2) | map(attribute='item') | list }}"
  run_once: true
