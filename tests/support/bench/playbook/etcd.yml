# etcd with mutual TLS on plain hosts, as one writes it by hand: built-in modules, certificates made with openssl on the
# controller, every task idempotent.
- name: Certificates
  hosts: localhost
  connection: local
  gather_facts: false
  tasks:
    - name: Directory
      ansible.builtin.file: {path: "{{ pki }}", state: directory, mode: "0700"}
    - name: CA
      ansible.builtin.command:
        cmd: >-
          openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 3650 -subj /CN=etcd-ca
          -keyout {{ pki }}/ca.key -out {{ pki }}/ca.crt
        creates: "{{ pki }}/ca.crt"
    - name: Names of each host
      ansible.builtin.copy:
        dest: "{{ pki }}/{{ item }}.ext"
        content: |
          subjectAltName=DNS:{{ item }},DNS:localhost,IP:127.0.0.1,IP:{{ hostvars[item].ansible_host }}
          extendedKeyUsage=serverAuth,clientAuth
        mode: "0600"
      loop: "{{ groups.etcd }}"
    - name: Key and request of each host
      ansible.builtin.command:
        cmd: >-
          openssl req -new -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN={{ item }}
          -keyout {{ pki }}/{{ item }}.key -out {{ pki }}/{{ item }}.csr
        creates: "{{ pki }}/{{ item }}.csr"
      loop: "{{ groups.etcd }}"
    - name: Certificate of each host
      ansible.builtin.command:
        cmd: >-
          openssl x509 -req -in {{ pki }}/{{ item }}.csr -CA {{ pki }}/ca.crt -CAkey {{ pki }}/ca.key -CAcreateserial
          -days 365 -extfile {{ pki }}/{{ item }}.ext -out {{ pki }}/{{ item }}.crt
        creates: "{{ pki }}/{{ item }}.crt"
      loop: "{{ groups.etcd }}"

- name: Members
  hosts: etcd
  tasks:
    - name: User
      ansible.builtin.user: {name: etcd, system: true, shell: /usr/sbin/nologin, home: /var/lib/etcd, create_home: false}
    - name: Directories
      ansible.builtin.file: {path: "{{ item.path }}", state: directory, owner: "{{ item.owner }}", mode: "{{ item.mode }}"}
      loop:
        - {path: /opt/bin, owner: root, mode: "0755"}
        - {path: /etc/etcd/pki, owner: root, mode: "0755"}
        - {path: /var/lib/etcd, owner: etcd, mode: "0700"}
    - name: Release
      ansible.builtin.unarchive:
        src: "{{ release }}"
        dest: /opt/bin
        extra_opts: [--strip-components=1, --wildcards, "*/etcd", "*/etcdctl", "*/etcdutl"]
        owner: root
        group: root
        creates: /opt/bin/etcd
    - name: Certificates and keys
      ansible.builtin.copy:
        src: "{{ pki }}/{{ item.src }}"
        dest: "/etc/etcd/pki/{{ item.dest }}"
        owner: root
        group: etcd
        mode: "{{ item.mode }}"
      loop:
        - {src: ca.crt, dest: ca.crt, mode: "0644"}
        - {src: "{{ inventory_hostname }}.crt", dest: server.crt, mode: "0644"}
        - {src: "{{ inventory_hostname }}.key", dest: server.key, mode: "0640"}
    - name: Environment
      ansible.builtin.template: {src: etcd.env.j2, dest: /etc/etcd/etcd.env, mode: "0644"}
    - name: Unit
      ansible.builtin.template: {src: etcd.service.j2, dest: /etc/systemd/system/etcd.service, mode: "0644"}
    - name: Started, and at every boot
      ansible.builtin.systemd_service: {name: etcd, enabled: true, state: started, daemon_reload: true, no_block: true}
    - name: Healthy
      ansible.builtin.command:
        cmd: >-
          /opt/bin/etcdctl --endpoints=https://{{ ansible_host }}:2379 --cacert=/etc/etcd/pki/ca.crt
          --cert=/etc/etcd/pki/server.crt --key=/etc/etcd/pki/server.key endpoint health
      register: health
      until: health.rc == 0
      retries: 60
      delay: 1
      changed_when: false
