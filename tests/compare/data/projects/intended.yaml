# The differences from Compose that are intended, in the form of ../intended.yaml. Each reason is quoted from
# docs/reference/compose-files.md, and `topic` matches the names of a project's variants.

- reason: An alias in `links` holds for the whole network.
  differences:
    - {at: 'peer reaches linked', docker: nothing}
- reason: Its tasks have other addresses
  differences:
    - {at: 'hosts 192\.168\.77\.\d+'}
- reason: With ports or routes, a task's host name first stands for its address on the node's gateway bridge.
  differences:
    - {at: 'hosts (GENERATED|fd[0-9a-f:]+)', topic: '.* port.*'}
- reason: Secrets and configs are read-only, with the mode 0444 or, for a program, 0555.
  differences:
    - {at: 'files /(run/secrets/password|mnt/script)', skep: '(444|555) 0:0 .*'}
    - {at: 'mounts /(config|mnt/token)', docker: absent, skep: read-only}
    - {at: 'writes /mnt/token', skep: 'no'}
- reason: If the container's user is not root, the project's files and new data directories belong to that user.
  differences:
    - {at: 'files /mnt/.*', topic: '.* user.*', docker: '\d+ 0:0 .*', skep: '\d+ (1000:100|65534:65534) .*'}
    - {at: '.*content /mnt/.*', topic: '.* user.*', docker: '.*Permission denied.*'}
    - {at: 'writes /mnt/.*', topic: '.* user.*', skep: 'yes'}
    - {at: '(peer|redeployed) content /mnt/.*', topic: '.* user.*', skep: '.*row ?'}
- reason: Placeholders such as `.gitkeep` are not copied into a data directory.
  differences:
    - {at: '.*/\.gitkeep', skep: absent}
- reason: The engine has [differences of its own](api.md).
  differences:
    - {at: 'mounts /(sbin/docker-init|sys/fs/cgroup)'}
