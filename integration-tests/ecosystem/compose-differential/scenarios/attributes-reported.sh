# The attributes that need Windows, special hardware, kernel options or Docker's plugins, or that would change the host.
must_be_reported blkio_config '{weight: 300}'
must_be_reported cgroup_parent custom
must_be_reported cpu_count 1
must_be_reported cpu_percent 50
must_be_reported cpu_rt_period 1000000
must_be_reported cpu_rt_runtime 400000
must_be_reported credential_spec '{file: spec.json}'
must_be_reported gpus all
must_be_reported models '[small]' 'models: {small: {model: example/small}}'
must_be_reported provider '{type: example}'
must_be_reported pull_refresh_after 1h
must_be_reported storage_opt '{size: 1G}'
must_be_reported use_api_socket true
