// The API operations that Kubernetes' conformance suite requires of a kind, through its typed client.

package main

import (
	"context"
	"encoding/json"
	"fmt"
	"log"
	"slices"
	"strings"

	"k8s.io/apimachinery/pkg/api/equality"
	"k8s.io/apimachinery/pkg/api/errors"
	apimeta "k8s.io/apimachinery/pkg/api/meta"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/apis/meta/v1/unstructured"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/watch"
	"k8s.io/client-go/discovery"
	"k8s.io/client-go/kubernetes/scheme"
	"k8s.io/client-go/rest"
	"k8s.io/client-go/util/retry"
)

type object interface {
	meta.Object
	runtime.Object
}

// typedClient is what all generated clients have in common. L is the list of T.
type typedClient[T object, L runtime.Object] interface {
	Create(context.Context, T, meta.CreateOptions) (T, error)
	Get(context.Context, string, meta.GetOptions) (T, error)
	List(context.Context, meta.ListOptions) (L, error)
	Watch(context.Context, meta.ListOptions) (watch.Interface, error)
	Update(context.Context, T, meta.UpdateOptions) (T, error)
	Patch(context.Context, string, types.PatchType, []byte, meta.PatchOptions, ...string) (T, error)
	Delete(context.Context, string, meta.DeleteOptions) error
	DeleteCollection(context.Context, meta.DeleteOptions, meta.ListOptions) error
}

// kindTest describes the test of one kind.
type kindTest[T object] struct {
	plural string
	// group is the REST client of the kind's group and version.
	group rest.Interface
	// sample has every default filled in, so the server must return its spec unchanged.
	sample T
	// changeSpec is nil if the spec is immutable.
	changeSpec func(T)
	// changeStatus is nil if the kind has no status.
	changeStatus func(T)
}

func expectEqual(what string, got, want any) {
	if !equality.Semantic.DeepEqual(got, want) {
		log.Panicf("%s: got %v, want %v", what, got, want)
	}
}

// field returns a top-level field of an object as JSON data.
func field(of object, name string) any {
	return must(runtime.DefaultUnstructuredConverter.ToUnstructured(of))[name]
}

func testOperations[T object, L runtime.Object](server discovery.DiscoveryInterface, client typedClient[T, L], test kindTest[T]) {
	log.SetPrefix(test.plural + ": ")
	test.checkDiscovery(server)

	name := test.sample.GetName()
	test.sample.SetLabels(map[string]string{"test": name})
	own := meta.ListOptions{LabelSelector: "test=" + name}
	count := func() int { return apimeta.LenList(must(client.List(ctx, own))) }
	events := must(client.Watch(ctx, meta.ListOptions{
		LabelSelector:   own.LabelSelector,
		ResourceVersion: must(apimeta.ListAccessor(must(client.List(ctx, own)))).GetResourceVersion(),
		TimeoutSeconds:  new(int64(120)),
	}))
	defer events.Stop()

	created := must(client.Create(ctx, test.sample, meta.CreateOptions{}))
	expectEqual("created spec", field(created, "spec"), field(test.sample, "spec"))
	expectEqual("UID", must(client.Get(ctx, name, meta.GetOptions{})).GetUID(), created.GetUID())
	expectEqual("listed objects", count(), 1)
	everywhere := must(test.group.Get().Resource(test.plural).Param("labelSelector", own.LabelSelector).Do(ctx).Get())
	expectEqual("objects in all namespaces", apimeta.LenList(everywhere), 1)

	// Controllers write the status meanwhile, so conditional writes are retried.
	modify := func(part string, change func(T), write func(T) (T, error)) {
		must(0, retry.RetryOnConflict(retry.DefaultBackoff, func() error {
			wanted := must(client.Get(ctx, name, meta.GetOptions{}))
			change(wanted)
			written, err := write(wanted)
			if err == nil {
				expectEqual("written "+part, field(written, part), field(wanted, part))
				expectEqual("written annotations", written.GetAnnotations(), wanted.GetAnnotations())
			}
			return err
		}))
	}
	update := func(wanted T) (T, error) { return client.Update(ctx, wanted, meta.UpdateOptions{}) }
	modify("spec", func(wanted T) { wanted.SetAnnotations(map[string]string{"by": "update"}) }, update)
	_, err := update(created)
	expectEqual("error of a stale update", errors.ReasonForError(err), meta.StatusReasonConflict)
	if test.changeSpec != nil {
		modify("spec", test.changeSpec, update)
	}
	for _, patchType := range patchTypes {
		annotate := func(wanted T) { wanted.SetAnnotations(map[string]string{"by": string(patchType)}) }
		modify("spec", annotate, func(wanted T) (T, error) {
			body, options := patchOf(patchType, wanted, "metadata", "annotations")
			return client.Patch(ctx, name, patchType, body, options)
		})
	}

	recreate := func() {
		must(0, client.Delete(ctx, name, meta.DeleteOptions{}))
		_, err := client.Get(ctx, name, meta.GetOptions{})
		expectEqual("error after deletion", errors.ReasonForError(err), meta.StatusReasonNotFound)
		must(client.Create(ctx, test.sample, meta.CreateOptions{}))
	}
	recreate()
	expectEqual("watch events", eventsUntilDeletion(events), []watch.EventType{watch.Added, watch.Modified, watch.Deleted})

	if test.changeStatus != nil {
		modify("status", test.changeStatus, func(wanted T) (T, error) { return test.status(test.group.Put().Body(wanted)) })
		expectEqual("name in the status subresource", must(test.status(test.group.Get())).GetName(), name)
		for _, patchType := range patchTypes {
			// A status may be final, so each patch gets a new object.
			recreate()
			modify("status", test.changeStatus, func(wanted T) (T, error) {
				body, options := patchOf(patchType, wanted, "status")
				return client.Patch(ctx, name, patchType, body, options, "status")
			})
		}
	}

	must(0, client.DeleteCollection(ctx, meta.DeleteOptions{}, own))
	expectEqual("objects after deleting the collection", count(), 0)
	fmt.Printf("%s: all API operations pass\n", test.plural)
}

func (test kindTest[T]) checkDiscovery(server discovery.DiscoveryInterface) {
	verbs := map[string][]string{}
	for _, resource := range must(server.ServerResourcesForGroupVersion(test.group.APIVersion().String())).APIResources {
		verbs[resource.Name] = slices.Sorted(slices.Values(resource.Verbs))
	}
	expectEqual("verbs", verbs[test.plural], []string{"create", "delete", "deletecollection", "get", "list", "patch", "update", "watch"})
	if test.changeStatus != nil {
		expectEqual("verbs of the status", verbs[test.plural+"/status"], []string{"get", "patch", "update"})
	}
}

// status sends a request to the sample's status subresource.
func (test kindTest[T]) status(request *rest.Request) (T, error) {
	namespace := test.sample.GetNamespace()
	request.NamespaceIfScoped(namespace, namespace != "").Resource(test.plural).Name(test.sample.GetName())
	response, err := request.SubResource("status").Do(ctx).Get()
	typed, _ := response.(T)
	return typed, err
}

// eventsUntilDeletion returns the types of a watch's events, without repetitions.
func eventsUntilDeletion(events watch.Interface) (seen []watch.EventType) {
	for event := range events.ResultChan() {
		seen = append(seen, event.Type)
		if event.Type == watch.Deleted {
			break
		}
	}
	return slices.Compact(seen)
}

var patchTypes = []types.PatchType{types.JSONPatchType, types.MergePatchType, types.StrategicMergePatchType, types.ApplyPatchType}

// patchOf returns a patch that copies one field from wanted, on condition of its resourceVersion.
func patchOf(patchType types.PatchType, wanted object, path ...string) ([]byte, meta.PatchOptions) {
	options := meta.PatchOptions{FieldManager: "operations"}
	value, _, err := unstructured.NestedFieldCopy(must(runtime.DefaultUnstructuredConverter.ToUnstructured(wanted)), path...)
	must(0, err)
	if patchType == types.JSONPatchType {
		return must(json.Marshal([]map[string]any{
			{"op": "replace", "path": "/metadata/resourceVersion", "value": wanted.GetResourceVersion()},
			{"op": "add", "path": "/" + strings.Join(path, "/"), "value": value},
		})), options
	}

	var patch unstructured.Unstructured
	patch.SetResourceVersion(wanted.GetResourceVersion())
	must(0, unstructured.SetNestedField(patch.Object, value, path...))
	if patchType == types.ApplyPatchType {
		kinds, _, err := scheme.Scheme.ObjectKinds(wanted)
		patch.SetGroupVersionKind(must(kinds, err)[0])
		patch.SetName(wanted.GetName())
		options.Force = new(true)
	}
	return must(json.Marshal(patch.Object)), options
}
