---
# Unpacks on `swarmlet_target` the parts of its processor's bundle that it lacks; sets its fact `swarmlet_missing`.
- name: Ask which parts of the release the host lacks
  ansible.builtin.import_tasks: bootstrap.yml
  vars:
    swarmlet_archives: "{{ query('ansible.builtin.fileglob', swarmlet_bundle ~ '/*.tar.gz') }}"
    swarmlet_bootstrap: "{{ ['missing'] + swarmlet_archives | map('basename') | map('replace', '.tar.gz', '') | list }}"

- name: Note the missing parts
  ansible.builtin.set_fact:
    swarmlet_missing: "{{ swarmlet_reports.missing.split() }}"
  delegate_to: "{{ swarmlet_target }}"
  delegate_facts: true
  changed_when: ansible_check_mode and swarmlet_reports.missing.split() != []

- name: Install them
  when:
    - hostvars[swarmlet_target].swarmlet_missing != []
    - not ansible_check_mode
  block:
    - name: Make a folder for their archives
      ansible.builtin.import_tasks: bootstrap.yml
      vars:
        swarmlet_bootstrap: [stage]

    - name: Copy the archives
      ansible.builtin.copy:
        src: "{{ swarmlet_bundle }}/{{ item }}.tar.gz"
        dest: "{{ swarmlet_reports.folder }}/"
        mode: "0644"
      delegate_to: "{{ swarmlet_target }}"
      loop: "{{ hostvars[swarmlet_target].swarmlet_missing }}"
      register: swarmlet_copied

    - name: Unpack them
      ansible.builtin.import_tasks: bootstrap.yml
      vars:
        swarmlet_bootstrap: [unpack, "{{ swarmlet_copied.results[0].dest | default('') | dirname }}"]
