// cloud-controller runs upstream's cloud node controllers for a cloud that a directory describes.
//
// Usage: cloud-controller DIR
//
// DIR has a file for each host, with its NodeAddresses as JSON. The cluster is that of KUBECONFIG.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"log"
	"os"
	"path/filepath"
	"time"

	v1 "k8s.io/api/core/v1"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/tools/clientcmd"
	cloudprovider "k8s.io/cloud-provider"
	"k8s.io/cloud-provider/controllers/node"
	"k8s.io/cloud-provider/controllers/nodelifecycle"
	controllermetrics "k8s.io/component-base/metrics/prometheus/controllers"
)

const period = 2 * time.Second

// cloud has only instances. The controllers call none of the embedded interface's other methods.
type cloud struct {
	cloudprovider.Interface
	dir string
}

func (cloud) ProviderName() string                             { return "directory" }
func (cloud) Instances() (cloudprovider.Instances, bool)       { return nil, false }
func (c cloud) InstancesV2() (cloudprovider.InstancesV2, bool) { return c, true }

func (cloud) InstanceShutdown(context.Context, *v1.Node) (bool, error) { return false, nil }

func (c cloud) InstanceExists(_ context.Context, node *v1.Node) (bool, error) {
	_, err := os.Stat(filepath.Join(c.dir, node.Name))
	return !errors.Is(err, os.ErrNotExist), nil
}

func (c cloud) InstanceMetadata(_ context.Context, node *v1.Node) (*cloudprovider.InstanceMetadata, error) {
	text, err := os.ReadFile(filepath.Join(c.dir, node.Name))
	if err != nil {
		return nil, err
	}
	metadata := &cloudprovider.InstanceMetadata{ProviderID: "directory://" + node.Name, Zone: "zone-a"}
	return metadata, json.Unmarshal(text, &metadata.NodeAddresses)
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}

func main() {
	ctx := context.Background()
	provider := cloud{dir: os.Args[1]}
	client := must(kubernetes.NewForConfig(must(clientcmd.BuildConfigFromFlags("", os.Getenv("KUBECONFIG")))))
	factory := informers.NewSharedInformerFactory(client, 0)
	nodes := factory.Core().V1().Nodes()

	initializer := must(node.NewCloudNodeController(nodes, client, provider, period, 1, 1))
	lifecycle := must(nodelifecycle.NewCloudNodeLifecycleController(nodes, client, provider, period, 1))
	metrics := controllermetrics.NewControllerManagerMetrics("cloud-controller")

	factory.Start(ctx.Done())
	go lifecycle.Run(ctx, metrics)
	initializer.RunWithContext(ctx, metrics)
}
