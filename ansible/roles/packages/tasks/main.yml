---
# Installs `packages_wanted`; `packages_installed` is what came of it. A new host has no lists of what can be
# installed, and an old one's name files that are gone. They are fetched only where installing failed: a host
# that has everything needs no network.
- name: Install packages
  block:
    - name: Install what is missing
      ansible.builtin.package: &wanted
        name: "{{ packages_wanted }}"
        state: present
        # apt would remove what conflicts with them, as containerd.io does with docker.io.
        fail_on_autoremove: "{{ true if ansible_facts.pkg_mgr == 'apt' else omit }}"
      register: packages_installed

  rescue:
    - name: Fetch the lists of packages
      ansible.builtin.apt:
        update_cache: true
      # A dry run needs them too, to say what it would install.
      check_mode: false
      when: ansible_facts.pkg_mgr == 'apt'

    - name: Install what is missing, with new lists
      ansible.builtin.package: *wanted
      register: packages_installed
