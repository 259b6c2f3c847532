// A cloud controller manager for nodes, on upstream's library. Its cloud is a directory with one JSON file for each machine,
// so it asks no metadata service. `tests/controller/cloud/run` uses it.
package main

import (
	"context"
	"encoding/json"
	"errors"
	"io/fs"
	"log"
	"os"
	"path/filepath"

	core "k8s.io/api/core/v1"
	"k8s.io/apimachinery/pkg/util/wait"
	provider "k8s.io/cloud-provider"
	"k8s.io/cloud-provider/app"
	"k8s.io/cloud-provider/app/config"
	"k8s.io/cloud-provider/names"
	"k8s.io/cloud-provider/options"
	"k8s.io/component-base/cli/flag"
)

// directory is the path that --cloud-config names.
type directory string

func (d directory) InstanceMetadata(_ context.Context, node *core.Node) (*provider.InstanceMetadata, error) {
	content, err := os.ReadFile(filepath.Join(string(d), node.Name))
	if err != nil {
		return nil, err
	}
	var machine provider.InstanceMetadata
	return &machine, json.Unmarshal(content, &machine)
}

func (d directory) InstanceExists(ctx context.Context, node *core.Node) (bool, error) {
	_, err := d.InstanceMetadata(ctx, node)
	if errors.Is(err, fs.ErrNotExist) {
		return false, nil
	}
	return err == nil, err
}

func (d directory) InstancesV2() (provider.InstancesV2, bool)                  { return d, true }
func (directory) InstanceShutdown(context.Context, *core.Node) (bool, error)   { return false, nil }
func (directory) Initialize(provider.ControllerClientBuilder, <-chan struct{}) {}
func (directory) LoadBalancer() (provider.LoadBalancer, bool)                  { return nil, false }
func (directory) Instances() (provider.Instances, bool)                        { return nil, false }
func (directory) Zones() (provider.Zones, bool)                                { return nil, false }
func (directory) Clusters() (provider.Clusters, bool)                          { return nil, false }
func (directory) Routes() (provider.Routes, bool)                              { return nil, false }
func (directory) ProviderName() string                                         { return "directory" }
func (directory) HasClusterID() bool                                           { return true }

func main() {
	defaults, err := options.NewCloudControllerManagerOptions()
	if err != nil {
		log.Fatal(err)
	}
	open := func(given *config.CompletedConfig) provider.Interface {
		return directory(given.ComponentConfig.KubeCloudShared.CloudProvider.CloudConfigFile)
	}
	command := app.NewCloudControllerManagerCommand(defaults, open, app.DefaultInitFuncConstructors, names.CCMControllerAliases(), flag.NamedFlagSets{}, wait.NeverStop)
	if err := command.Execute(); err != nil {
		log.Fatal(err)
	}
}
