# shellcheck shell=sh disable=SC2154,SC2086
# Starts and stops a store and an API server for benchmarks. Uses the binaries in $bin if $target is `ours`,
# otherwise those in $KUBERNETES_BIN. They listen on $port and the next two ports, store data in $data and read
# certificates from $pki. $server_flags are further arguments for ironclad-apiserver.
server='' store='' server_flags=''

start_store() {
    case $target in
    ours)
        "$bin/ironclad" daemon store --set data_dir="$data/store" --set client.listen="127.0.0.1:$((port + 1))" \
            --set initial_cluster="bench=http://127.0.0.1:$((port + 2))" --set name=bench \
            --set peer.listen="127.0.0.1:$((port + 2))" >>"$data/store.log" 2>&1 &
        ;;
    *)
        "$KUBERNETES_BIN/etcd" --data-dir "$data/store" --listen-client-urls "http://127.0.0.1:$((port + 1))" \
            --advertise-client-urls "http://127.0.0.1:$((port + 1))" --listen-peer-urls "http://127.0.0.1:$((port + 2))" \
            >>"$data/store.log" 2>&1 &
        ;;
    esac
    store=$!
}

start_server() {
    case $target in
    ours)
        "$bin/ironclad" daemon apiserver --set listen="127.0.0.1:$port" --set store.endpoints="http://127.0.0.1:$((port + 1))" \
            --set tls.ca="$pki/ca.crt" --set tls.cert="$pki/apiserver.crt" --set tls.key="$pki/apiserver.key" \
            --set node.ca="$pki/ca.crt" --set node.cert="$pki/apiserver.crt" --set node.key="$pki/apiserver.key" \
            --set tokens.key="$pki/sa.key" $server_flags >>"$data/apiserver.log" 2>&1 &
        ;;
    *)
        "$KUBERNETES_BIN/kube-apiserver" --bind-address 127.0.0.1 --secure-port "$port" \
            --etcd-servers "http://127.0.0.1:$((port + 1))" --client-ca-file "$pki/ca.crt" \
            --tls-cert-file "$pki/apiserver.crt" --tls-private-key-file "$pki/apiserver.key" \
            --service-account-key-file "$pki/sa.key" --service-account-signing-key-file "$pki/sa.key" \
            --service-account-issuer https://kubernetes.default.svc --service-cluster-ip-range 10.96.0.0/16 \
            --authorization-mode Node,RBAC --max-requests-inflight 0 --max-mutating-requests-inflight 0 \
            --enable-priority-and-fairness=false >>"$data/apiserver.log" 2>&1 &
        ;;
    esac
    server=$!
}

stop() {
    for pid in $server $store; do
        kill "$pid" 2>/dev/null || true
        wait "$pid" 2>/dev/null || true
    done
    server='' store=''
}
