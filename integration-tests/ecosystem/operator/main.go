// Command operator is a controller-runtime operator that runs a Deployment for each Website.
package main

import (
	"context"
	"flag"
	"log"
	"os"

	appsv1 "k8s.io/api/apps/v1"
	corev1 "k8s.io/api/core/v1"
	appsapply "k8s.io/client-go/applyconfigurations/apps/v1"
	coreapply "k8s.io/client-go/applyconfigurations/core/v1"
	metaapply "k8s.io/client-go/applyconfigurations/meta/v1"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/tools/events"
	"k8s.io/klog/v2"
	ctrl "sigs.k8s.io/controller-runtime"
	"sigs.k8s.io/controller-runtime/pkg/client"
	"sigs.k8s.io/controller-runtime/pkg/controller/controllerutil"
	metrics "sigs.k8s.io/controller-runtime/pkg/metrics/server"
	"sigs.k8s.io/controller-runtime/pkg/webhook"
)

const finalizer = group + "/cleanup"

type reconciler struct {
	client.Client
	recorder events.EventRecorder
	hostname string
}

func (r reconciler) Reconcile(ctx context.Context, request ctrl.Request) (ctrl.Result, error) {
	website := &Website{}
	if err := r.Get(ctx, request.NamespacedName, website); err != nil {
		return ctrl.Result{}, client.IgnoreNotFound(err)
	}

	if website.DeletionTimestamp != nil {
		r.recorder.Eventf(website, nil, corev1.EventTypeNormal, "Finalized", "Finalize", "Cleaned up")
		controllerutil.RemoveFinalizer(website, finalizer)
		return ctrl.Result{}, client.IgnoreNotFound(r.Update(ctx, website))
	}
	if controllerutil.AddFinalizer(website, finalizer) {
		return ctrl.Result{}, r.Update(ctx, website)
	}

	deployment := deploymentFor(website)
	if err := r.Apply(ctx, deployment, client.FieldOwner("operator"), client.ForceOwnership); err != nil {
		return ctrl.Result{}, err
	}

	website.Status = WebsiteStatus{ReconciledBy: r.hostname}
	if deployment.Status != nil && deployment.Status.ReadyReplicas != nil {
		website.Status.ReadyReplicas = *deployment.Status.ReadyReplicas
	}
	return ctrl.Result{}, r.Status().Update(ctx, website)
}

func deploymentFor(website *Website) *appsapply.DeploymentApplyConfiguration {
	labels := map[string]string{"website": website.Name}
	owner := metaapply.OwnerReference().WithAPIVersion(group + "/v2").WithKind("Website").
		WithName(website.Name).WithUID(website.UID).WithController(true).WithBlockOwnerDeletion(true)
	pod := coreapply.PodSpec().WithContainers(coreapply.Container().WithName("web").WithImage("ironclad/demo:0.1.0"))

	return appsapply.Deployment(website.Name, website.Namespace).WithOwnerReferences(owner).
		WithSpec(appsapply.DeploymentSpec().WithReplicas(website.Spec.Replicas).
			WithSelector(metaapply.LabelSelector().WithMatchLabels(labels)).
			WithTemplate(coreapply.PodTemplateSpec().WithLabels(labels).WithSpec(pod)))
}

func main() {
	port := flag.Int("webhook-port", 9443, "port of the webhook server")
	certDir := flag.String("cert-dir", "/certs", "directory with tls.crt and tls.key")
	flag.Parse()
	ctrl.SetLogger(klog.Background())
	addToScheme(scheme.Scheme)

	hostname, err := os.Hostname()
	check(err)
	manager, err := ctrl.NewManager(ctrl.GetConfigOrDie(), ctrl.Options{
		LeaderElection:          true,
		LeaderElectionID:        "operator",
		LeaderElectionNamespace: "default",
		Metrics:                 metrics.Options{BindAddress: "0"},
		WebhookServer:           webhook.NewServer(webhook.Options{Port: *port, CertDir: *certDir}),
	})
	check(err)

	check(ctrl.NewWebhookManagedBy(manager, &Website{}).WithDefaulter(webhooks{}).WithValidator(webhooks{}).Complete())
	check(ctrl.NewControllerManagedBy(manager).For(&Website{}).Owns(&appsv1.Deployment{}).
		Complete(reconciler{manager.GetClient(), manager.GetEventRecorder("operator"), hostname}))
	check(manager.Start(ctrl.SetupSignalHandler()))
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
