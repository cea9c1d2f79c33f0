package main

import (
	"encoding/base64"
	"encoding/json"
	"fmt"
	"math/rand/v2"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"strconv"
	"strings"
	"time"
)

const rowKeyPrefix = "row:"

func rowKey(id int) string { return fmt.Sprintf("%s%07d", rowKeyPrefix, id) }

// A rowSource generates database rows. A row depends only on its ID.
type rowSource struct {
	prose string   // a book that ships with Go
	words []string // each word of the book once, so that no name is common
}

func newRowSource() (*rowSource, error) {
	root, err := exec.Command("go", "env", "GOROOT").Output()
	if err != nil {
		return nil, err
	}
	book, err := os.ReadFile(filepath.Join(strings.TrimSpace(string(root)), "src/testdata/Isaac.Newton-Opticks.txt"))
	if err != nil {
		return nil, err
	}
	s := &rowSource{prose: strings.Map(func(r rune) rune { return min(r, '~') }, string(book))}
	seen := map[string]bool{}
	for _, word := range regexp.MustCompile(`[A-Za-z]{4,}`).FindAllString(s.prose, -1) {
		if !seen[word] {
			seen[word] = true
			s.words = append(s.words, word)
		}
	}
	return s, nil
}

// A rowRand generates the columns of one row.
type rowRand struct {
	*rand.Rand
	*rowSource
}

func (s *rowSource) rand(id int) rowRand { return rowRand{rand.New(rand.NewPCG(uint64(id), 9)), s} }

func (r rowRand) word() string             { return r.words[r.IntN(len(r.words))] }
func (r rowRand) oneOf(s ...string) string { return s[r.IntN(1+r.IntN(len(s)))] }
func (r rowRand) text(n int) string        { return r.prose[r.IntN(len(r.prose)-n):][:n] }
func (r rowRand) time() time.Time          { return time.UnixMicro(1.6e15 + r.Int64N(1e14)).UTC() }
func (r rowRand) token(n int) string       { return base64.RawURLEncoding.EncodeToString(r.bytes(n))[:n] }

func (r rowRand) bytes(n int) []byte {
	b := make([]byte, n)
	for i := range b {
		b[i] = byte(r.Uint32())
	}
	return b
}

func (r rowRand) uuid() string {
	b := r.bytes(16)
	return fmt.Sprintf("%x-%x-%x-%x-%x", b[:4], b[4:6], b[6:8], b[8:10], b[10:])
}

// An accountRow has twelve columns, most of which are random.
type accountRow struct {
	ID            int64      `json:"id"`
	PublicID      string     `json:"public_id"`
	Email         string     `json:"email"`
	DisplayName   string     `json:"display_name"`
	PasswordHash  string     `json:"password_hash"`
	Role          string     `json:"role"`
	Locale        string     `json:"locale"`
	LoginCount    int        `json:"login_count"`
	EmailVerified bool       `json:"email_verified"`
	CreatedAt     time.Time  `json:"created_at"`
	UpdatedAt     time.Time  `json:"updated_at"`
	DeletedAt     *time.Time `json:"deleted_at"`
}

func (s *rowSource) account(id int) accountRow {
	r := s.rand(id)
	return accountRow{
		ID:            int64(id),
		PublicID:      r.uuid(),
		Email:         r.word() + strconv.Itoa(r.IntN(100)) + "@" + r.oneOf("mail", "post", r.word()) + ".example",
		DisplayName:   r.word() + " " + r.word(),
		PasswordHash:  "$2a$10$" + r.token(53),
		Role:          r.oneOf("member", "editor", "admin"),
		Locale:        r.oneOf("en-US", "de-DE", "fr-FR", "ja-JP"),
		LoginCount:    r.IntN(500),
		EmailVerified: r.IntN(5) > 0,
		CreatedAt:     r.time(),
		UpdatedAt:     r.time(),
	}
}

// An orderRow is a wide row with the rows that belong to it.
type orderRow struct {
	ID, CustomerID                                     int64
	PublicID, Status, Currency, PaymentMethod          string
	PaymentReference, CouponCode, Note                 string
	SubtotalCents, TaxCents, ShippingCents, TotalCents int
	ShippingAddress, BillingAddress                    orderAddress
	Items                                              []orderItem
	CreatedAt, UpdatedAt, PaidAt                       time.Time
	CanceledAt, DeletedAt                              *time.Time
}

type orderAddress struct{ Name, Street, City, PostalCode, Country, Phone string }

type orderItem struct {
	ProductID, Quantity, UnitPriceCents int
	SKU, Title                          string
}

func (s *rowSource) order(id int) orderRow {
	r := s.rand(id)
	address := func() orderAddress {
		return orderAddress{
			r.word() + " " + r.word(), fmt.Sprint(r.IntN(200), " ", r.word(), r.oneOf(" Street", " Road", " Lane")),
			r.word(), strconv.Itoa(r.IntN(1e5)), r.oneOf("US", "DE", "GB", "FR", "JP"), "+" + strconv.Itoa(r.IntN(1e9)),
		}
	}
	o := orderRow{
		int64(id), r.Int64N(1e7),
		r.uuid(), r.oneOf("delivered", "shipped", "paid"), r.oneOf("USD", "EUR", "GBP"),
		r.oneOf("card", "transfer", "invoice"),
		"pay_" + r.token(24), r.oneOf("", r.token(8)), r.oneOf("", r.text(80)),
		r.IntN(5e4), r.IntN(1e4), 499, r.IntN(6e4),
		address(), address(), nil, r.time(), r.time(), r.time(), nil, nil,
	}
	for range 1 + r.IntN(4) {
		o.Items = append(o.Items, orderItem{
			r.IntN(1e6), 1 + r.IntN(3), r.IntN(1e4), r.token(8), r.word() + " " + r.word() + " " + r.word(),
		})
	}
	return o
}

// rowJSON returns a row as JSON.
func rowJSON[V accountRow | orderRow](row V) []byte {
	data, _ := json.Marshal(row) // These types have no value that fails.
	return data
}
