// Command kubectl is the kubectl that Ironclad's packages include. All of its code is in the module k8s.io/kubectl.
package main

import (
	// Registers the OIDC provider, which older kubeconfigs name.
	_ "k8s.io/client-go/plugin/pkg/client/auth/oidc"
	"k8s.io/component-base/cli"
	kubectl "k8s.io/kubectl/pkg/cmd"
	"k8s.io/kubectl/pkg/cmd/util"
)

func main() {
	// CheckErr prints errors in kubectl's format, and exits with the status of a remote command.
	util.CheckErr(cli.RunNoErrOutput(kubectl.NewDefaultKubectlCommand()))
}
