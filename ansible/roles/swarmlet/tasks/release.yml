---
# Puts the checkout's release on `swarmlet_recipients`, beside what runs there; sets `swarmlet_release`. No host
# changes unless the release is built for all of them. Needs check.yml of each.
- name: Refuse hosts that cannot run the release
  ansible.builtin.assert:
    that: hostvars[item].swarmlet_host.unsupported == ''
    quiet: true
    fail_msg: "Swarmlet cannot run on {{ item }}: {{ hostvars[item].swarmlet_host.unsupported }}."
  loop: "{{ swarmlet_recipients }}"
  run_once: true

- name: Build and send the release
  block:
    - name: Build it on this machine
      delegate_to: localhost
      run_once: true
      become: false
      check_mode: false
      vars: &local
        ansible_python_interpreter: "{{ ansible_playbook_python }}"
      block:
        - name: Make a folder for the bundles
          ansible.builtin.tempfile:
            state: directory
            prefix: swarmlet-bundles.
          register: swarmlet_bundles
          changed_when: false

        - name: Build a bundle for each processor
          ansible.builtin.command:
            argv:
              - "{{ ansible_playbook_python }}"
              - -m
              - swarmlet
              - system
              - bundle
              - --arch={{ item }}
              - "{{ swarmlet_bundles.path }}/{{ item }}"
            # Python looks there first, so no other installation's code is sent.
            chdir: "{{ swarmlet_checkout }}"
          environment:
            PYTHONSAFEPATH: ""
          loop: "{{ swarmlet_recipients | map('extract', hostvars, ['swarmlet_host', 'machine']) | unique | list }}"
          register: swarmlet_built
          changed_when: false
          failed_when: false

        - name: Say why a bundle could not be built
          ansible.builtin.fail:
            msg: >-
              {{ swarmlet_errors | first }}
              {{ swarmlet_environment_hint if swarmlet_errors | first is search('ModuleNotFoundError|SyntaxError') else '' }}
          vars:
            swarmlet_errors: "{{ swarmlet_built.results | selectattr('rc') | map(attribute='stderr') | list }}"
            swarmlet_environment_hint: Run the ansible-playbook of this checkout's environment, as ansible/README.md says.
          when: swarmlet_errors != []

    - name: Name the release
      ansible.builtin.set_fact:
        swarmlet_release: "{{ swarmlet_built.results[0].stdout }}"

    - name: Send it
      ansible.builtin.include_tasks: send.yml

    - name: Send it to a recipient that this run leaves out
      ansible.builtin.include_tasks: send.yml
      loop: "{{ swarmlet_recipients | difference(ansible_play_hosts_all) }}"
      loop_control:
        loop_var: swarmlet_target
      when: inventory_hostname == ansible_play_hosts[0]

  always:
    - name: Remove the bundles
      ansible.builtin.file:
        path: "{{ swarmlet_bundles.path }}"
        state: absent
      delegate_to: localhost
      run_once: true
      become: false
      check_mode: false
      vars: *local
      changed_when: false
      when: swarmlet_bundles.path is defined
