// Command cert-manager runs cert-manager's controllers for ACME, or its HTTP-01 solver.
//
// cert-manager's own binaries are in Go modules that are not published, so this links its packages.
package main

import (
	"context"
	"flag"
	"log"

	"github.com/cert-manager/cert-manager/pkg/controller"
	_ "github.com/cert-manager/cert-manager/pkg/controller/acmechallenges"
	_ "github.com/cert-manager/cert-manager/pkg/controller/acmeorders"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificate-shim/ingresses"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/acme"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificaterequests/approver"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/issuing"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/keymanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/readiness"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/requestmanager"
	_ "github.com/cert-manager/cert-manager/pkg/controller/certificates/trigger"
	_ "github.com/cert-manager/cert-manager/pkg/controller/issuers"
	_ "github.com/cert-manager/cert-manager/pkg/issuer/acme"
	"github.com/cert-manager/cert-manager/pkg/issuer/acme/http/solver"
	"k8s.io/klog/v2"
)

func main() {
	// The controller passes these flags to the solver pods that it creates.
	var http01 solver.HTTP01Solver
	flag.IntVar(&http01.ListenPort, "listen-port", 0, "port of the solver")
	flag.StringVar(&http01.Domain, "domain", "", "domain of the challenge")
	flag.StringVar(&http01.Token, "token", "", "token of the challenge")
	flag.StringVar(&http01.Key, "key", "", "response to the challenge")
	flag.Parse()

	if http01.ListenPort != 0 {
		log.Fatal(http01.Listen(klog.Background()))
	}
	log.Fatal(runControllers(context.Background()))
}

// runControllers runs the imported controllers until one fails.
func runControllers(ctx context.Context) error {
	var options controller.ContextOptions
	options.HTTP01SolverImage = "ecosystem/cert-manager:1"
	options.ACMEHTTP01SolverRunAsNonRoot = true
	options.MaxConcurrentChallenges = 1
	options.DefaultIssuerKind = "Issuer"
	options.DefaultIssuerGroup = "cert-manager.io"

	factory, err := controller.NewContextFactory(ctx, options)
	if err != nil {
		return err
	}
	shared, err := factory.Build()
	if err != nil {
		return err
	}

	failures := make(chan error)
	for _, construct := range controller.Known() {
		instance, err := construct(factory)
		if err != nil {
			return err
		}
		go func() { failures <- instance.Run(1, ctx) }()
	}

	shared.SharedInformerFactory.Start(ctx.Done())
	shared.KubeSharedInformerFactory.Start(ctx.Done())
	shared.HTTP01ResourceMetadataInformersFactory.Start(ctx.Done())
	return <-failures
}
