// Deploy applies a manifest over gRPC, then shows a pod's log and runs a command in it.
//
// Usage: deploy MANIFEST COMMAND...
//
// It uses the current kubeconfig. docs/grpc.md explains how to generate the package ironclad/api/v1.
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"strings"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/tools/clientcmd"

	apiv1 "ironclad/api/v1"
)

func main() {
	if len(os.Args) < 3 {
		log.Fatal("usage: deploy MANIFEST COMMAND...")
	}
	manifest := must(os.ReadFile(os.Args[1]))

	config := must(clientcmd.NewNonInteractiveDeferredLoadingClientConfig(clientcmd.NewDefaultClientConfigLoadingRules(), nil).ClientConfig())
	transport := credentials.NewTLS(must(rest.TLSConfigFor(config)))
	conn := must(grpc.NewClient(strings.TrimPrefix(config.Host, "https://"), grpc.WithTransportCredentials(transport)))

	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	if config.BearerToken != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+config.BearerToken)
	}

	namespace := deploy(ctx, conn, string(manifest))
	pod := firstPod(ctx, conn, namespace)
	node := apiv1.NewNodeClient(conn)

	logs := must(node.Logs(ctx, &apiv1.LogsRequest{Namespace: namespace, Pod: pod}))
	forEach(logs.Recv, func(chunk *apiv1.LogChunk) { os.Stdout.Write(chunk.Data) })

	exec := must(node.Exec(ctx))
	start := &apiv1.ExecInput_Start{Namespace: namespace, Pod: pod, Command: os.Args[2:], Stdout: true, Stderr: true}
	if err := exec.Send(&apiv1.ExecInput{Input: &apiv1.ExecInput_Start_{Start: start}}); err != nil {
		log.Fatal(err)
	}
	forEach(exec.Recv, func(output *apiv1.ExecOutput) {
		os.Stdout.Write(output.GetStdout())
		os.Stderr.Write(output.GetStderr())
		if exit, ok := output.Output.(*apiv1.ExecOutput_ExitCode); ok {
			os.Exit(int(exit.ExitCode))
		}
	})
	log.Fatal("the command's exit code did not arrive")
}

// deploy applies the manifest, waits for its Deployments, and returns the namespace of the last object.
func deploy(ctx context.Context, conn *grpc.ClientConn, manifest string) string {
	manifests := apiv1.NewManifestsClient(conn)
	applied := must(manifests.Apply(ctx, &apiv1.ApplyRequest{Manifest: manifest})).Objects

	for _, item := range applied {
		fmt.Println("applied", item.Kind, item.Key.Name)
		if item.Kind == "Deployment" {
			request := &apiv1.WaitForRolloutRequest{Kind: item.Kind, Namespace: item.Key.Namespace, Name: item.Key.Name}
			rollout := must(manifests.WaitForRollout(ctx, request))
			forEach(rollout.Recv, func(progress *apiv1.RolloutProgress) { fmt.Println(progress.Message) })
		}
	}

	return applied[len(applied)-1].Key.Namespace
}

func firstPod(ctx context.Context, conn *grpc.ClientConn, namespace string) string {
	pods := &apiv1.Key{Resource: &apiv1.Resource{Version: "v1", Resource: "pods"}, Namespace: namespace}
	list := must(apiv1.NewObjectsClient(conn).List(ctx, &apiv1.ListRequest{Key: pods, FieldSelector: "status.phase=Running"}))
	return must(list.Recv()).Items[0].Name
}

// forEach handles each message of a stream until it ends.
func forEach[T any](receive func() (T, error), handle func(T)) {
	for {
		message, err := receive()
		if errors.Is(err, io.EOF) {
			return
		}
		handle(must(message, err))
	}
}

func must[T any](value T, err error) T {
	if err != nil {
		log.Fatal(err)
	}
	return value
}
