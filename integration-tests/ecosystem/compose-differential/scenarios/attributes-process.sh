# The attributes that set up a container's process and files.
printf '%s\n' 'FROM_DOTENV=dotenv' 'TOKEN=s3cret' >.env
printf '%s\n' 'FROM_FILE="two words"' 'OVERRIDDEN=file' >app.env
echo 'example.team=shop' >app.labels
echo 'services: {base: {environment: {INHERITED: base}}}' >base.yaml
echo password >password.txt
echo setting >app.conf

service process
attribute entrypoint '[sh, -c, "echo \"$$0|$$1|$$2\" >/tmp/arguments; exec serve"]' 'ls /tmp/arguments'
attribute command "\"one 'two three' '\$\$(PLAIN)'\"" 'cat /tmp/arguments'
attribute environment '{PLAIN: 1, EMPTY: "", UNSET: null, FROM_DOTENV: null, OVERRIDDEN: service, LITERAL: "$$(PLAIN) $$$$"}' \
  'echo "$PLAIN|${EMPTY-unset}|${UNSET-unset}|$FROM_DOTENV|$OVERRIDDEN|$LITERAL|${TOKEN-unset}"'
attribute env_file '[app.env, {path: missing.env, required: false}]' 'echo $FROM_FILE'
attribute extends '{file: base.yaml, service: base}' 'echo $INHERITED'
attribute working_dir /new/folder 'readlink /proc/1/cwd'
attribute cap_add '[NET_ADMIN]' 'ip address add 127.0.0.9/32 dev lo && echo allowed'
attribute cap_drop '[CHOWN]' 'grep CapEff /proc/1/status'
attribute security_opt '["no-new-privileges:true"]' 'grep NoNewPrivs /proc/1/status'
attribute secrets '[password, {source: token, target: renamed}]' 'cat /run/secrets/password /run/secrets/renamed'
attribute configs '[file, {source: inline, target: /etc/inline, mode: 0440}]' 'cat /file /etc/inline; stat -Lc " %a" /etc/inline'
attribute devices '["/dev/zero:/dev/custom"]' 'head -c 3 /dev/custom | wc -c'
attribute platform "linux/$(dpkg --print-architecture)" 'uname -m'
attribute annotations '{example.note: text}'
attribute attach false
attribute develop '{watch: [{path: ., action: sync, target: /src}]}'
attribute isolation default
attribute label_file app.labels
attribute labels '{example.description: "Any text, even (this)"}'
attribute logging '{driver: json-file, options: {max-size: 1m}}'
attribute runtime runc

service restricted
attribute user app:media 'id -u; id -g; echo $HOME'
attribute group_add '[staff, "70"]' 'id -G | xargs -n 1 | sort -n'
attribute read_only true 'touch /tmp/file'
attribute tmpfs '[/scratch, "/small:size=1m"]' 'stat -fc %T /scratch; stat -c %a /scratch; df -k /small | awk "END {print \$2}"'
attribute tty true 'readlink /proc/1/fd/1'

service numeric
attribute user '"1234"' 'id -u; id -G'
attribute stdin_open true 'readlink /proc/1/fd/0 | cut -d: -f1'
attribute userns_mode host 'cat /proc/1/uid_map'

service privileged
# Docker 20 asks for all capabilities, and fails on a test host that lacks one.
if docker run --rm --privileged 127.0.0.1:5000/box true; then
  attribute privileged true 'mount -t tmpfs none /tmp && echo mounted'
fi
attribute init true 'grep -qx serve /proc/1/comm && echo first || echo child'

service hooks
attribute post_start '[{command: touch /tmp/hook}]' 'ls /tmp/hook'
attribute volumes '[shared:/shared]' 'touch /shared/file && echo written'

service borrower
attribute volumes_from '[hooks]' 'ls /shared'

service prepared
attribute volumes '[prepared:/data]'
attribute pre_start '[{command: touch /data/prepared}]' 'ls /data'

observe_attributes '
volumes: {shared: {}, prepared: {}}
secrets: {password: {file: password.txt}, token: {environment: TOKEN}}
configs: {file: {file: app.conf}, inline: {content: "value $FROM_DOTENV"}}'
