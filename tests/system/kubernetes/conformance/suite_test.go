// Runs Gateway API's own conformance suite. ../gateway_api_suite.py builds it.
package conformance

import (
	"io/fs"
	"os"
	"testing"
	"time"

	"sigs.k8s.io/gateway-api/conformance"
)

func TestConformance(t *testing.T) {
	options := conformance.DefaultOptions(t)
	// This file has the suite's base manifests, with fewer Pods.
	options.BaseManifests = "one-node.yaml"
	options.ManifestFS = append([]fs.FS{os.DirFS(".")}, options.ManifestFS...)
	// All Pods share a few cores with the cluster.
	options.TimeoutConfig.MaxTimeToConsistency = 2 * time.Minute
	conformance.RunConformanceWithOptions(t, options)
}
