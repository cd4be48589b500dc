// Runs Gateway API's own conformance suite. ../gateway_api_suite.py builds it.
package conformance

import (
	"context"
	"testing"
	"time"

	"sigs.k8s.io/controller-runtime/pkg/client"
	gatewayv1 "sigs.k8s.io/gateway-api/apis/v1"
	"sigs.k8s.io/gateway-api/conformance"
	"sigs.k8s.io/gateway-api/conformance/utils/suite"
	"sigs.k8s.io/gateway-api/pkg/features"
)

// injectingClient labels the namespaces of the mesh tests for sidecar injection. The suite's flag
// --namespace-labels would also give sidecars to the backends of its gateways.
type injectingClient struct{ client.Client }

func (c injectingClient) Create(
	ctx context.Context, object client.Object, options ...client.CreateOption,
) error {
	labelMeshNamespace(object)
	return c.Client.Create(ctx, object, options...)
}

func (c injectingClient) Update(
	ctx context.Context, object client.Object, options ...client.UpdateOption,
) error {
	labelMeshNamespace(object)
	return c.Client.Update(ctx, object, options...)
}

func labelMeshNamespace(object client.Object) {
	if name := object.GetName(); name == suite.MeshNamespace || name == suite.MeshConsumerNamespace {
		labels := object.GetLabels()
		labels["kuma.io/sidecar-injection"] = "enabled"
		object.SetLabels(labels)
	}
}

// supportedFeatures returns the features in the status of the GatewayClass, and all features of a
// mesh. The standard channel has no object in which a mesh could list its own.
func supportedFeatures(t *testing.T, options suite.ConformanceOptions) []features.FeatureName {
	var class gatewayv1.GatewayClass
	key := client.ObjectKey{Name: options.GatewayClassName}
	if err := options.Client.Get(t.Context(), key, &class); err != nil {
		t.Fatal(err)
	}
	names := features.SetsToNamesSet(features.MeshCoreFeatures, features.MeshExtendedFeatures)
	for _, feature := range class.Status.SupportedFeatures {
		names.Insert(features.FeatureName(feature.Name))
	}
	for feature := range features.AllFeatures {
		if feature.Channel == features.FeatureChannelStandard && !names.Has(feature.Name) {
			t.Errorf("The GatewayClass does not list the standard feature %s.", feature.Name)
		}
	}
	return names.UnsortedList()
}

func TestConformance(t *testing.T) {
	options := conformance.DefaultOptions(t)
	options.Client = injectingClient{options.Client}
	options.SupportedFeatures = supportedFeatures(t, options)
	// At the default of 100 ms, the polls alone keep the API server of a small machine busy.
	options.TimeoutConfig.DefaultPollInterval = 300 * time.Millisecond
	conformance.RunConformanceWithOptions(t, options)
}
