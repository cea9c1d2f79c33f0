package codecs

import (
	"net/url"
	"testing"

	"github.com/adlio/trello"
	"github.com/emirpasic/gods/lists"
	"github.com/emirpasic/gods/lists/arraylist"
	"github.com/emirpasic/gods/lists/doublylinkedlist"
	"github.com/emirpasic/gods/lists/singlylinkedlist"
	"github.com/google/btree"
	"github.com/hashicorp/go-version"
	"github.com/jackc/pgx/v5/pgxpool"
	"github.com/stretchr/testify/require"
	"golang.org/x/oauth2"

	"github.com/peercache/peercache"
)

func requireRefused[V any](t *testing.T, v V, message string) {
	t.Helper()
	_, err := store(t, nil, v)
	require.ErrorContains(t, err, message)
	require.ErrorContains(t, err, "peercache.JSON")
}

func TestObjectWithAPIClient(t *testing.T) {
	board := &trello.Board{Name: "Plans"}
	requireStored(t, board)
	board.SetClient(trello.NewClient("key", "token"))
	requireRefused(t, board, "Board.client: it is a client")
	got, err := store(t, peercache.JSON[*trello.Board](), board)
	require.NoError(t, err)
	require.Equal(t, &trello.Board{Name: "Plans"}, got)
}

func TestPrivatePoolIsDropped(t *testing.T) {
	type row struct {
		ID   int
		pool *pgxpool.Pool
	}
	storeAndCheck(t, row{1, new(pgxpool.Pool)}, func(got row) { require.Equal(t, row{ID: 1}, got) })
}

func TestComparisonFunctions(t *testing.T) {
	requireRefused(t, btree.NewOrderedG[int](2), "less: it is not plain data")
	requireRefused(t, version.MustConstraints(version.NewConstraint(">= 1.2")), "f: it is not plain data")
	requireStored(t, version.Must(version.NewVersion("v1.2")))
}

func requireUsableList[L lists.List](t *testing.T, list L) {
	t.Helper()
	storeAndCheck(t, list, func(got L) {
		got.Add("c")
		require.Equal(t, append(list.Values(), "c"), got.Values())
	})
}

func TestLists(t *testing.T) {
	requireUsableList(t, arraylist.New("a", "b"))
	requireUsableList(t, arraylist.New(1, 2))
	requireUsableList(t, singlylinkedlist.New("a", "b"))
	requireUsableList(t, doublylinkedlist.New("a", "b"))
	// JSON would turn these integers into floats.
	requireRefused(t, singlylinkedlist.New(1, 2), "linked container")
}

func TestTokenFromFormEncodedReply(t *testing.T) {
	token := (&oauth2.Token{AccessToken: "a"}).WithExtra(url.Values{"scope": {"read"}})
	storeAndCheck(t, token, func(got *oauth2.Token) { require.Equal(t, "read", got.Extra("scope")) })
}
