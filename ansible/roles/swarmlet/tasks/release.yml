---
# Puts a release beside those that are there, without touching what runs; sets `swarmlet_release`.
- name: Check the host's Python
  ansible.builtin.include_tasks: python.yml

- name: Build a release from the checkout
  ansible.builtin.include_tasks: wheel.yml
  when: swarmlet_version == ''

- name: Name the release
  ansible.builtin.set_fact:
    swarmlet_release: >-
      {{ swarmlet_version or
         (swarmlet_wheels.files[0].path | basename).split('-')[1] ~ '-' ~ swarmlet_wheel.stat.checksum[:8] }}

- name: Make a directory for releases
  ansible.builtin.file:
    path: "{{ swarmlet_directory }}/{{ item }}"
    state: directory
    mode: "0755"
  loop: [releases, wheels]

- name: Copy the wheel
  ansible.builtin.copy:
    src: "{{ swarmlet_wheels.files[0].path }}"
    # pip reads the version in a wheel's name, so the name has to stay.
    dest: "{{ swarmlet_directory }}/wheels/"
    mode: "0644"
  when: swarmlet_version == ''

- name: Copy the tested versions of its dependencies
  ansible.builtin.copy:
    src: "{{ swarmlet_checkout }}/swarmlet/install/files/requirements.txt"
    dest: "{{ swarmlet_directory }}/wheels/"
    mode: "0644"
  when: swarmlet_version == '' and not swarmlet_find_links

- name: See whether the release is there, and starts
  ansible.builtin.command:
    argv: ["{{ swarmlet_directory }}/releases/{{ swarmlet_release }}/bin/swarmlet", --version]
  register: swarmlet_present
  changed_when: false
  failed_when: false
  check_mode: false

# After an upgrade of the distribution, python3 is another version, which does not find the packages.
- name: Remove an environment that does not work
  ansible.builtin.file:
    path: "{{ swarmlet_directory }}/releases/{{ swarmlet_release }}"
    state: absent
  when: swarmlet_present.rc != 0

- name: Make the release's environment
  ansible.builtin.command:
    argv: ["{{ swarmlet_python }}", -m, venv, "{{ swarmlet_directory }}/releases/{{ swarmlet_release }}"]
    creates: "{{ swarmlet_directory }}/releases/{{ swarmlet_release }}/bin/pip"

- name: Install the release
  ansible.builtin.command:
    argv: "{{ swarmlet_pip + swarmlet_pip_source + [swarmlet_pip_wanted] }}"
    # pip installs what a package needs before the package.
    creates: "{{ swarmlet_directory }}/releases/{{ swarmlet_release }}/bin/swarmlet"
  vars:
    swarmlet_pip:
      - "{{ swarmlet_directory }}/releases/{{ swarmlet_release }}/bin/pip"
      - install
      - --quiet
      - --disable-pip-version-check
    swarmlet_pip_source: >-
      {{ ['--no-index', '--find-links=' ~ swarmlet_find_links] if swarmlet_find_links else
         [] if swarmlet_version else ['--constraint=' ~ swarmlet_directory ~ '/wheels/requirements.txt'] }}
    swarmlet_pip_wanted: >-
      {{ 'swarmlet==' ~ swarmlet_version if swarmlet_version else
         swarmlet_directory ~ '/wheels/' ~ (swarmlet_wheels.files[0].path | basename) }}

- name: Remove the place of the build
  ansible.builtin.file:
    path: "{{ swarmlet_build.path }}"
    state: absent
  delegate_to: localhost
  run_once: true
  become: false
  check_mode: false
  changed_when: false
  when: swarmlet_version == ''

- name: See whether the release installs itself
  ansible.builtin.include_tasks: installer.yml
  vars:
    swarmlet_program: "{{ swarmlet_directory }}/releases/{{ swarmlet_release }}/bin/swarmlet"

- name: Check that it does
  ansible.builtin.assert:
    that: swarmlet_installer.rc == 0 or ansible_check_mode
    quiet: true
    fail_msg: Release {{ swarmlet_release }} has no `system install`. Use the playbooks that came with it.
