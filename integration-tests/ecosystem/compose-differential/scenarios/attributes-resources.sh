# The attributes that limit resources.

# cgroup V1_FILE V2_FILE: prints a probe.
cgroup() { echo "cat /sys/fs/cgroup/${1%%.*}/$1 2>/dev/null || cat /sys/fs/cgroup/$2"; }

service limits
attribute cpus 0.5 "$(cgroup cpu.cfs_quota_us cpu.max)"
attribute cpu_shares 256 "$(cgroup cpu.shares cpu.weight)"
attribute cpuset '"0"' 'grep Cpus_allowed_list /proc/1/status'
attribute mem_limit 64m "$(cgroup memory.limit_in_bytes memory.max)"
attribute mem_reservation 32m
attribute mem_swappiness 7 'cat /sys/fs/cgroup/memory/memory.swappiness'
attribute memswap_limit 96m "$(cgroup memory.memsw.limit_in_bytes memory.swap.max)"
attribute oom_kill_disable true 'head -n 1 /sys/fs/cgroup/memory/memory.oom_control'
attribute oom_score_adj 123 'cat /proc/1/oom_score_adj'
attribute pids_limit 99 "$(cgroup pids.max pids.max)"
attribute shm_size 16m 'df -k /dev/shm | awk "END {print \$2}"'
attribute ulimits '{nofile: {soft: 500, hard: 600}}' 'grep "open files" /proc/1/limits'

service quota
attribute cpu_period 50000 "$(cgroup cpu.cfs_period_us cpu.max)"
attribute cpu_quota 25000 "$(cgroup cpu.cfs_quota_us cpu.max)"
attribute device_cgroup_rules '["c 1:11 rwm"]' 'mknod /dev/probe c 1 11 && true >/dev/probe && echo opened'
attribute cgroup private 'cut -d: -f3 /proc/1/cgroup | sort -u'

service swarm
attribute deploy '{resources: {limits: {cpus: "0.75", memory: 48M}}}' \
  "$(cgroup cpu.cfs_quota_us cpu.max); $(cgroup memory.limit_in_bytes memory.max)"

observe_attributes

# Docker sets memory.soft_limit_in_bytes, which some kernels ignore.
must_be_reported mem_reservation 32m
