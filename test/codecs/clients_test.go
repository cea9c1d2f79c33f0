package codecs

import (
	"crypto/ecdsa"
	"crypto/ed25519"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/rsa"
	"encoding/json"
	"testing"
	"time"

	"github.com/fxamacker/cbor/v2"
	"github.com/go-jose/go-jose/v4"
	"github.com/google/go-github/v93/github"
	"github.com/stretchr/testify/require"
	"github.com/stripe/stripe-go/v84"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/types/known/structpb"

	"github.com/peercache/peercache/internal/base/codec"
)

// requireResponse decodes an API response as a V, and checks that the cache preserves it.
func requireResponse[V any](t *testing.T, response string) {
	t.Helper()
	want := new(V)
	require.NoError(t, json.Unmarshal([]byte(response), want))
	storeAndCheck(t, want, func(got *V) { require.Equal(t, want, got) })
}

func TestStripeObjects(t *testing.T) {
	requireResponse[stripe.Subscription](t, `{
		"id": "sub_1", "status": "active", "metadata": {}, "customer": {"id": "cus_1", "email": "ada@example.com"},
		"default_payment_method": "pm_1",
		"items": {"has_more": false, "data": [{"id": "si_1", "quantity": 2, "price": {"id": "price_1"}}]}
	}`)
	requireResponse[stripe.Event](t, `{
		"id": "evt_1", "type": "charge.succeeded", "data": {"object": {"id": "ch_1", "amount": 500, "refunds": null}}
	}`)
	requireResponse[stripe.PaymentSource](t, `{"id": "card_1", "object": "card", "last4": "4242"}`)
}

func TestGitHubObjects(t *testing.T) {
	requireResponse[github.Repository](t, `{
		"id": 1, "name": "", "private": false, "topics": [], "created_at": "2026-01-02T03:04:05Z",
		"owner": {"login": "ada"}, "custom_properties": {"team": "core", "labels": ["a"], "none": null}
	}`)
	requireResponse[github.PullRequest](t, `{"number": 7, "draft": false, "head": {"repo": {"id": 1}}}`)
}

// TestJSONWebKeys stores keys that only UnmarshalJSON can put back into their interface.
func TestJSONWebKeys(t *testing.T) {
	rsaKey, err := rsa.GenerateKey(rand.Reader, 2048)
	require.NoError(t, err)
	curveKey, err := ecdsa.GenerateKey(elliptic.P256(), rand.Reader)
	require.NoError(t, err)
	edwardsKey, _, err := ed25519.GenerateKey(rand.Reader)
	require.NoError(t, err)
	set := jose.JSONWebKeySet{Keys: []jose.JSONWebKey{
		{KeyID: "rsa", Key: &rsaKey.PublicKey},
		{KeyID: "curve", Key: &curveKey.PublicKey},
		{KeyID: "edwards", Key: edwardsKey},
		{KeyID: "shared", Key: []byte("shared secret")},
	}}
	storeAndCheck(t, set, func(got jose.JSONWebKeySet) {
		require.True(t, rsaKey.PublicKey.Equal(got.Keys[0].Key))
		require.True(t, curveKey.PublicKey.Equal(got.Keys[1].Key))
		require.True(t, edwardsKey.Equal(got.Keys[2].Key))
		require.Equal(t, set.Keys[3], got.Keys[3])
	})
}

func TestRowWithProtobufOneof(t *testing.T) {
	type row struct {
		ID       int
		Settings *structpb.Value
	}
	settings, err := structpb.NewValue(map[string]any{"list": []any{0, "", false, nil}, "empty": map[string]any{}})
	require.NoError(t, err)
	storeAndCheck(t, row{1, settings}, func(got row) { require.True(t, proto.Equal(settings, got.Settings)) })
}

// TestOtherLibraryReadsTheEncoding checks that the default codec writes standard CBOR.
func TestOtherLibraryReadsTheEncoding(t *testing.T) {
	type row struct {
		Name    string
		Count   int
		Unset   int
		Ratio   float32
		Empty   []string
		Data    []byte
		Any     any
		Created time.Time
		Pointer *[]int
	}
	berlin, err := time.LoadLocation("Europe/Berlin")
	require.NoError(t, err)
	c, _, err := codec.For[row](nil)
	require.NoError(t, err)
	data, err := c.Append(nil, row{
		Name: "Ada", Count: -300, Ratio: 0.5, Empty: []string{}, Data: []byte{1}, Any: int8(1),
		Created: time.Unix(1_800_000_000, 5).In(berlin), Pointer: new([]int),
	})
	require.NoError(t, err)
	text, err := cbor.Diagnose(data)
	require.NoError(t, err)
	require.Equal(t, `{"Name": "Ada", "Count": -300, "Unset": 0, "Ratio": 0.5, "Empty": [], "Data": h'01', `+
		`"Any": 27(["int8", 1]), "Created": 1001({1: 1800000000, -9: 5, -10: "Europe/Berlin", -100: 3600}), `+
		`"Pointer": 22098(null)}`, text)

	var plain struct {
		Name  string
		Count int
	}
	require.NoError(t, cbor.Unmarshal(data, &plain))
	require.Equal(t, "Ada", plain.Name)
	require.Equal(t, -300, plain.Count)
}
