# Two folders of the same name give two applications one project name. Neither may delete the other's data.
mkdir -p {shop,blog}/deploy

cd shop/deploy || exit
project <<<$'services: {shop: {<<: *box, volumes: [orders:/data]}}\nvolumes: {orders: {}}'
up
inside shop 'echo order >/data/file'

cd ../../blog/deploy || exit
project <<<$'services: {blog: {<<: *box, volumes: [posts:/data]}}\nvolumes: {posts: {}}'
observe second-folder.up succeeds up
compose down -v || true

cd ../../shop/deploy || exit
observe first-folder.still-running inside shop 'cat /data/file'

# Another project name has its own volumes.
compose -p staging up -d
observe other-name.data compose -p staging exec -T shop ls /data
compose -p staging down -v

# `down -v` keeps a volume that the file no longer names.
compose down
sed -i s/orders/renamed/ compose.yaml
up
observe renamed-volume.new inside shop 'ls /data'
compose down -v

sed -i s/renamed/orders/ compose.yaml
up
observe renamed-volume.old inside shop 'cat /data/file'
