---
- name: Install what the daemon calls
  ansible.builtin.include_role:
    name: packages
  vars:
    packages_wanted: "{{ swarmlet_packages }}"

- name: Look for a release that runs already
  ansible.builtin.include_tasks: starts.yml

- name: Check that it starts
  ansible.builtin.assert:
    that: not swarmlet_is_broken
    quiet: true
    fail_msg: >-
      Swarmlet does not start on {{ inventory_hostname }}, probably because its Python has changed.
      Run upgrade.yml, which installs it again.

# Nodes that have one keep it: upgrade.yml changes releases, one node after the other.
- name: Install a release
  when: not swarmlet_current.stat.exists
  block:
    - name: Put the release on the host
      ansible.builtin.include_tasks: release.yml

    - name: Make it the one that runs
      ansible.builtin.include_tasks: switch.yml

- name: Open the firewall between the nodes
  ansible.builtin.include_tasks: firewall.yml
  when: swarmlet_firewall != 'none'

- name: Restart what has been changed, before the node is asked anything
  ansible.builtin.meta: flush_handlers

- name: Write the daemon's flags
  ansible.builtin.template:
    src: swarmlet.default.j2
    dest: /etc/default/swarmlet
    mode: "0644"
  register: swarmlet_flags

- name: Set up the service
  ansible.builtin.include_tasks: service.yml
