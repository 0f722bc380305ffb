---
# Has the service run `swarmlet_release`. bootstrap.sh selects it, returns to the previous release if it does not
# start, and removes older ones.
- name: Say which release would run
  ansible.builtin.debug:
    msg: "{{ inventory_hostname }} would run the release {{ swarmlet_release }}."
  changed_when: true
  when: ansible_check_mode

- name: Activate the release
  when: not ansible_check_mode
  block:
    - name: Select it, and start its daemon
      ansible.builtin.import_tasks: bootstrap.yml
      vars:
        swarmlet_bootstrap: "{{ ['activate', swarmlet_release] + swarmlet_install_flags }}"

    - name: Show its warnings
      ansible.builtin.debug:
        var: swarmlet_bootstrapped.stderr_lines
      when: swarmlet_bootstrapped.stderr != ''
