package front_test

import (
	"context"
	"net/http"
	"strings"
	"testing"
	"testing/synctest"

	"github.com/stretchr/testify/require"

	"github.com/peercache/peercache"
	"github.com/peercache/peercache/front"
	"github.com/peercache/peercache/internal/testing/clustertest"
	"github.com/peercache/peercache/peercachetest"
)

func TestCommandsSeeThePlainFormOfCompressedValues(t *testing.T) {
	synctest.Test(t, func(t *testing.T) {
		page := strings.Repeat("<p>text</p>", 1000)
		c := peercachetest.NewCluster(t, 3)
		startFronts(t, c, func(s *front.Server) {
			s.Cache = clustertest.NewCache(t, s.Cache.Node(), peercache.Options[front.Item]{
				Codec: front.Codec{},
				Load: func(context.Context, string) (front.Item, error) {
					return front.Item{Value: []byte(page)}, nil
				},
			})
			s.ReadThrough = true
			clustertest.InternalsOf(s.Cache.Node()).StartCompressing("things")
		})
		for i := range c.Nodes {
			for _, step := range [][2]string{
				{"STRLEN %s", ":11000"},
				{"touch %s 60", "TOUCHED"},
				{"APPEND %s x", ":11001"},
				{"append %s 0 0 1\r\ny", "STORED"},
			} {
				requireReply(t, dial(t, c, i), step[1], step[0], c.Host(i))
			}
			status, _, body := httpRequest(t, c, i, "GET", "/v1/keys/"+c.Host(i), "")
			require.Equal(t, http.StatusOK, status)
			require.Equal(t, page+"xy", body)
		}
	})
}
