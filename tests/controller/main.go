// A controller made of the parts that controller-runtime is made of, speaking protobuf, against any cluster.
//
// Usage: cd tests/controller && go run -mod=mod . KUBECONFIG
//
// It leads by Lease and keeps a Secret for each of some Deployments: an informer for those, one of metadata alone for the
// Secrets, a work queue, a finalizer, server-side apply, status. Its watches are cut on the way. An answer that is not
// protobuf ends it. Then it tests the API operations of the kinds in kinds.go.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"net/http"
	"os"
	"strings"
	"sync/atomic"
	"time"

	apps "k8s.io/api/apps/v1"
	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/api/errors"
	meta "k8s.io/apimachinery/pkg/apis/meta/v1"
	"k8s.io/apimachinery/pkg/runtime"
	"k8s.io/apimachinery/pkg/types"
	"k8s.io/apimachinery/pkg/util/wait"
	applied "k8s.io/client-go/applyconfigurations/core/v1"
	"k8s.io/client-go/discovery"
	"k8s.io/client-go/informers"
	"k8s.io/client-go/kubernetes"
	"k8s.io/client-go/metadata"
	"k8s.io/client-go/metadata/metadatainformer"
	"k8s.io/client-go/tools/cache"
	"k8s.io/client-go/tools/clientcmd"
	"k8s.io/client-go/tools/leaderelection"
	"k8s.io/client-go/tools/leaderelection/resourcelock"
	"k8s.io/client-go/util/workqueue"
)

const parents = 20

var (
	ctx              = context.Background()
	answers, watches atomic.Int64
)

func must[T any](value T, err error) T {
	if err != nil {
		log.Panic(err)
	}
	return value
}

type observer struct{ http.RoundTripper }

func (o observer) RoundTrip(request *http.Request) (*http.Response, error) {
	response, err := o.RoundTripper.RoundTrip(request)
	if err != nil {
		return nil, err
	}
	if form := response.Header.Get("Content-Type"); !strings.HasPrefix(form, runtime.ContentTypeProtobuf) {
		log.Fatalf("%s %s is answered in %s", request.Method, request.URL, form)
	}
	answers.Add(1)
	if request.URL.Query().Has("watch") {
		watches.Add(1)
		// In the midst of an event, as networks do.
		response.Body = struct {
			io.Reader
			io.Closer
		}{io.LimitReader(response.Body, 50_000), response.Body}
	}
	return response, nil
}

type controller struct {
	*kubernetes.Clientset
	namespace string
}

func (c controller) reconcile(parent *apps.Deployment) (err error) {
	deployments, secrets := c.AppsV1().Deployments(c.namespace), c.CoreV1().Secrets(c.namespace)
	switch {
	case parent.DeletionTimestamp != nil:
		if err = secrets.Delete(ctx, parent.Name, meta.DeleteOptions{}); err == nil || errors.IsNotFound(err) {
			parent.Finalizers = nil
			_, err = deployments.Update(ctx, parent, meta.UpdateOptions{})
		}
	case len(parent.Finalizers) == 0:
		parent.Finalizers = []string{"sampan.test/child"}
		_, err = deployments.Update(ctx, parent, meta.UpdateOptions{})
	case parent.Status.CollisionCount == nil:
		parent.Status.CollisionCount = new(int32)
		_, err = deployments.UpdateStatus(ctx, parent, meta.UpdateOptions{})
	default:
		child := applied.Secret(parent.Name, c.namespace).WithLabels(parent.Labels).WithData(map[string][]byte{"k": {0, 255}})
		_, err = secrets.Apply(ctx, child, meta.ApplyOptions{FieldManager: "controller", Force: true})
	}
	return err
}

func (c controller) run(own, owned cache.SharedIndexInformer) {
	queue := workqueue.NewTypedRateLimitingQueue(workqueue.DefaultTypedControllerRateLimiter[string]())
	add := func(object any) { queue.Add(must(cache.DeletionHandlingMetaNamespaceKeyFunc(object))) }
	for _, informer := range []cache.SharedIndexInformer{own, owned} {
		must(informer.AddEventHandler(cache.ResourceEventHandlerFuncs{AddFunc: add, DeleteFunc: add, UpdateFunc: func(_, now any) { add(now) }}))
		go informer.RunWithContext(ctx)
	}
	for {
		key, _ := queue.Get()
		if parent, found, _ := own.GetStore().GetByKey(key); found {
			if err := c.reconcile(parent.(*apps.Deployment).DeepCopy()); errors.IsConflict(err) {
				queue.AddRateLimited(key)
			} else if !errors.IsNotFound(err) {
				must(key, err)
			}
		}
		queue.Done(key)
	}
}

func (c controller) lead(work func(context.Context)) {
	lock := must(resourcelock.New("leases", c.namespace, "leader", c.CoreV1(), c.CoordinationV1(), resourcelock.ResourceLockConfig{Identity: "one"}))
	leaderelection.RunOrDie(ctx, leaderelection.LeaderElectionConfig{
		Lock: lock, LeaseDuration: time.Minute, RenewDeadline: 30 * time.Second, RetryPeriod: time.Second,
		Callbacks: leaderelection.LeaderCallbacks{OnStartedLeading: work, OnStoppedLeading: func() { log.Fatal("leads no more") }},
	})
}

func until(what string, holds func() bool) {
	if wait.PollUntilContextTimeout(ctx, 100*time.Millisecond, 2*time.Minute, true, func(context.Context) (bool, error) { return holds(), nil }) != nil {
		log.Fatalf("never: %s", what)
	}
}

func parent(number int) *apps.Deployment {
	labels := map[string]string{"round": "first"}
	pod := core.PodTemplateSpec{ObjectMeta: meta.ObjectMeta{Labels: labels}, Spec: core.PodSpec{Containers: []core.Container{{Name: "c", Image: "none"}}}}
	return &apps.Deployment{
		ObjectMeta: meta.ObjectMeta{Name: fmt.Sprint("p", number), Labels: labels},
		Spec:       apps.DeploymentSpec{Replicas: new(int32), Selector: &meta.LabelSelector{MatchLabels: labels}, Template: pod},
	}
}

func main() {
	config := must(clientcmd.BuildConfigFromFlags("", os.Args[1]))
	server := must(discovery.NewDiscoveryClientForConfig(config))
	config.ContentType, config.QPS = runtime.ContentTypeProtobuf, -1
	config.Wrap(func(next http.RoundTripper) http.RoundTripper { return observer{next} })
	client := must(kubernetes.NewForConfig(config))
	namespace := must(client.CoreV1().Namespaces().Create(ctx, &core.Namespace{ObjectMeta: meta.ObjectMeta{GenerateName: "controller-"}}, meta.CreateOptions{})).Name
	own := informers.NewSharedInformerFactoryWithOptions(client, 0, informers.WithNamespace(namespace)).Apps().V1().Deployments().Informer()
	owned := metadatainformer.NewFilteredMetadataInformer(must(metadata.NewForConfig(config)), core.SchemeGroupVersion.WithResource("secrets"), namespace, 0, nil, nil).Informer()
	c := controller{client, namespace}
	go c.lead(func(context.Context) { c.run(own, owned) })

	deployments, secrets := client.AppsV1().Deployments(namespace), client.CoreV1().Secrets(namespace)
	children := func(selector string, count int) func() bool {
		return func() bool {
			return len(must(secrets.List(ctx, meta.ListOptions{LabelSelector: selector})).Items) == count && len(owned.GetStore().List()) == count
		}
	}
	for number := range parents {
		must(deployments.Create(ctx, parent(number), meta.CreateOptions{}))
	}
	until("children are made", children("round=first", parents))
	for number := range parents {
		must(deployments.Patch(ctx, parent(number).Name, types.MergePatchType, []byte(`{"metadata":{"labels":{"round":"second"}}}`), meta.PatchOptions{}))
	}
	until("children follow", children("round=second", parents))
	must(0, secrets.DeleteCollection(ctx, meta.DeleteOptions{}, meta.ListOptions{}))
	until("children are made again", children("round=second", parents))
	must(0, deployments.DeleteCollection(ctx, meta.DeleteOptions{}, meta.ListOptions{}))
	until("parents are gone", func() bool { return len(own.GetStore().List()) == 0 })
	until("children are gone", children("", 0))
	testKinds(server, client, namespace)
	must(0, client.CoreV1().Namespaces().Delete(ctx, namespace, meta.DeleteOptions{}))
	fmt.Printf("%d parents made, changed, repaired and deleted: %d answers, all protobuf, %d of them watches\n", parents, answers.Load(), watches.Load())
}
