# Containers see the same bind mounts when the project is deployed from another computer.
IRONCLAD_UP_FLAGS=(--upload)
# shellcheck source=/dev/null
source "$SUITE_DIR/scenarios/bind-mounts.sh"
