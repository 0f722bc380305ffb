---
# Runs `swarmlet_step` of the checkout's swarmlet/provision/playbook.py on a manager, whichever release
# that has; sets `swarmlet_step_result`.
- name: Run a step of node upgrade
  check_mode: false
  when: swarmlet_step[0] == 'plan' or not ansible_check_mode
  block:
    - name: Pack its code
      ansible.builtin.command:
        argv: ["{{ ansible_playbook_python }}", "{{ role_path }}/files/pack_steps.py"]
      delegate_to: localhost
      become: false
      vars: &local
        ansible_python_interpreter: "{{ ansible_playbook_python }}"
      register: swarmlet_steps
      changed_when: false

    - name: "Run the step {{ swarmlet_step[0] }}"
      ansible.builtin.script:
        cmd: >-
          {{ ([swarmlet_steps.stdout, '--timeout', swarmlet_patience_seconds] + swarmlet_step) | map('quote') | join(' ') }}
        executable: "{{ hostvars[swarmlet_witness].swarmlet_directory | default(swarmlet_directory) }}/current/bin/python"
      delegate_to: "{{ swarmlet_witness }}"
      register: swarmlet_step_result
      changed_when: swarmlet_step[0] in ['begin', 'finish']
  always:
    - name: Remove the packed code
      ansible.builtin.file:
        path: "{{ swarmlet_steps.stdout }}"
        state: absent
      delegate_to: localhost
      become: false
      vars: *local
      changed_when: false
