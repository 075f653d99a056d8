// pod-resources prints what upstream's client gets from the PodResources API: all pods, or one.
//
// Usage: pod-resources [NAMESPACE NAME]
package main

import (
	"context"
	"fmt"
	"log"
	"os"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	podresources "k8s.io/kubelet/pkg/apis/podresources/v1"
)

const socket = "unix:///var/lib/kubelet/pod-resources/kubelet.sock"

func main() {
	connection, err := grpc.NewClient(socket, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err)
	}
	client := podresources.NewPodResourcesListerClient(connection)

	var response any
	if len(os.Args) == 3 {
		request := &podresources.GetPodResourcesRequest{PodNamespace: os.Args[1], PodName: os.Args[2]}
		response, err = client.Get(context.Background(), request)
	} else {
		response, err = client.List(context.Background(), &podresources.ListPodResourcesRequest{})
	}
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println(response)
}
