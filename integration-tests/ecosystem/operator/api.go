package main

import (
	"context"
	"errors"
	"slices"

	metav1 "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/runtime/schema"
	"sigs.k8s.io/controller-runtime/pkg/conversion"
	"sigs.k8s.io/controller-runtime/pkg/webhook/admission"
)

const (
	group       = "operator.ironclad.test"
	maxReplicas = 3
)

// Website is the storage version, v2.
type Website struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitempty"`
	Spec              struct {
		Replicas int32 `json:"replicas,omitempty"`
	} `json:"spec"`
	Status WebsiteStatus `json:"status"`
}

// WebsiteV1 calls the number of replicas "size".
type WebsiteV1 struct {
	metav1.TypeMeta   `json:",inline"`
	metav1.ObjectMeta `json:"metadata,omitempty"`
	Spec              struct {
		Size int32 `json:"size,omitempty"`
	} `json:"spec"`
	Status WebsiteStatus `json:"status"`
}

type WebsiteStatus struct {
	ReadyReplicas int32 `json:"readyReplicas"`
	// ReconciledBy is the hostname of the operator that wrote the status.
	ReconciledBy string `json:"reconciledBy,omitempty"`
}

type WebsiteList struct {
	metav1.TypeMeta `json:",inline"`
	metav1.ListMeta `json:"metadata,omitempty"`
	Items           []Website `json:"items"`
}

func addToScheme(scheme *runtime.Scheme) {
	v1 := schema.GroupVersion{Group: group, Version: "v1"}
	v2 := schema.GroupVersion{Group: group, Version: "v2"}
	scheme.AddKnownTypeWithName(v1.WithKind("Website"), &WebsiteV1{})
	scheme.AddKnownTypes(v2, &Website{}, &WebsiteList{})
	metav1.AddToGroupVersion(scheme, v2)
}

func (w *Website) DeepCopyObject() runtime.Object {
	copied := *w
	copied.ObjectMeta = *w.ObjectMeta.DeepCopy()
	return &copied
}

func (w *WebsiteV1) DeepCopyObject() runtime.Object {
	copied := *w
	copied.ObjectMeta = *w.ObjectMeta.DeepCopy()
	return &copied
}

func (l *WebsiteList) DeepCopyObject() runtime.Object {
	copied := *l
	copied.Items = slices.Clone(l.Items)
	for i := range copied.Items {
		copied.Items[i].ObjectMeta = *l.Items[i].ObjectMeta.DeepCopy()
	}
	return &copied
}

func (*Website) Hub() {}

func (w *WebsiteV1) ConvertTo(hub conversion.Hub) error {
	to := hub.(*Website)
	to.ObjectMeta, to.Spec.Replicas, to.Status = w.ObjectMeta, w.Spec.Size, w.Status
	return nil
}

func (w *WebsiteV1) ConvertFrom(hub conversion.Hub) error {
	from := hub.(*Website)
	w.ObjectMeta, w.Spec.Size, w.Status = from.ObjectMeta, from.Spec.Replicas, from.Status
	return nil
}

// webhooks defaults and validates v2. The API server converts requests for v1 before it calls them.
type webhooks struct{}

func (webhooks) Default(_ context.Context, website *Website) error {
	website.Spec.Replicas = max(website.Spec.Replicas, 1)
	return nil
}

func (webhooks) ValidateCreate(_ context.Context, website *Website) (admission.Warnings, error) {
	if website.Spec.Replicas > maxReplicas {
		return nil, errors.New("too many replicas")
	}
	if website.Spec.Replicas == 1 {
		return admission.Warnings{"one replica is not highly available"}, nil
	}
	return nil, nil
}

func (w webhooks) ValidateUpdate(ctx context.Context, _, website *Website) (admission.Warnings, error) {
	_, err := w.ValidateCreate(ctx, website)
	return nil, err
}

func (webhooks) ValidateDelete(context.Context, *Website) (admission.Warnings, error) {
	return nil, nil
}
