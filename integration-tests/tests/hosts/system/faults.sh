# The faults of system.sh. Each has the functions break_NAME and repair_NAME, which act on $victim.
# shellcheck shell=bash disable=SC2034,SC2154

break_power_cut() { cut_power "$victim"; }
repair_power_cut() { restore_power "$victim"; }

break_unplugged() { ip link set "$(switch_port "$victim")" down; }
repair_unplugged() { ip link set "$(switch_port "$victim")" up; }

# In a partition, the clients still reach the host.
break_inbound_partition() { at "$victim" block partition prerouting "iifname eth0 ip saddr != $OUTSIDE drop"; }
repair_inbound_partition() { repair_partition; }

break_outbound_partition() { at "$victim" block partition postrouting "oifname eth0 ip daddr != $OUTSIDE drop"; }
repair_outbound_partition() { repair_partition; }

break_partition() { break_inbound_partition && break_outbound_partition; }
repair_partition() { at "$victim" unblock partition; }

# signal_daemon SIGNAL: the daemon may be restarting, or not yet be installed.
signal_daemon() {
    local unit=ironclad-$daemon
    [ -z "$layout" ] || unit=ironclad
    at "$victim" systemctl kill --kill-whom main --signal "$1" "$unit" || say "$victim does not run $unit"
}
break_frozen() { signal_daemon STOP; }
repair_frozen() { signal_daemon CONT; }

break_full_disk() { rejected 'No space' at "$victim" fallocate --length "$DISK_SIZE" /forgotten.dump; }
repair_full_disk() { at "$victim" rm /forgotten.dump; }

break_bucket_outage() { kill -KILL "$s3" && { wait "$s3" 2>/dev/null || true; }; }
repair_bucket_outage() { start_s3; }

# The bucket comes back empty.
break_bucket_loss() { break_bucket_outage && rm -r "$SCRATCH/s3"; }
repair_bucket_loss() { start_s3; }

# The bugs of injected-bugs.txt.

# The site fails on hosts that are well, and no Problem opens, because the edge counts no request.
break_bug_drops_requests() { for host in n1 n2 n3; do at $host block bug prerouting "ip daddr $SITE tcp dport 443 drop"; done; }
repair_bug_drops_requests() { for host in n1 n2 n3; do at $host unblock bug; done; }

break_bug_leaks_mount() { at n1 mount --mkdir -t tmpfs leak /var/lib/ironclad/node/leak; }
repair_bug_leaks_mount() { CONVERGENCE_SECONDS=60; }
