---
# Packages of engines conflict with each other: installing one would remove the other, and stop its containers.
- name: Look for an engine
  ansible.builtin.command: sh -c 'PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/snap/bin command -v dockerd'
  register: docker_program
  changed_when: false
  failed_when: false
  check_mode: false

- name: Install the engine where there is none
  ansible.builtin.include_role:
    name: packages
  vars:
    packages_wanted: "{{ docker_package }}"
  when: docker_program.rc != 0

- name: Configure the engine
  when: docker_daemon_options | length > 0
  block:
    - name: Make the directory of its configuration
      ansible.builtin.file:
        path: /etc/docker
        state: directory
        mode: "0755"

    - name: Write its configuration
      ansible.builtin.copy:
        content: "{{ docker_daemon_options | to_nice_json }}\n"
        dest: /etc/docker/daemon.json
        mode: "0644"
        backup: true
      notify: Restart Docker

- name: Start the engine, now and at every boot
  ansible.builtin.service:
    name: docker
    state: started
    enabled: true
  # A dry run has not installed what it would start.
  when: docker_program.rc == 0 or not ansible_check_mode
