package bytestore

// putIfNewer stores a value under k if there is no entry or one with a lesser version, expired or not. It returns whether
// it did, and the version it found: the one that stands if it did not.
func (s *Store) putIfNewer(k Key, m Meta, value []byte) (found Version, stored bool, err error) {
	v, err := s.Apply(&k, &m, value, func(old Existing) Action {
		found = old.Version
		if old.Exists && old.Version.Compare(m.Version) >= 0 {
			return Keep
		}
		return Put
	})
	return found, v == Put && err == nil, err
}
