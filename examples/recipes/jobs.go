package recipes

import (
	"context"
	"errors"
	"log/slog"
	"time"

	"github.com/go-co-op/gocron/v2"
	"github.com/robfig/cron/v3"

	"github.com/peercache/peercache/lock"
)

// Jobs adds jobs to a scheduler that runs in every process.
type Jobs struct {
	Scheduler gocron.Scheduler
	Locks     *lock.Locker
	Now       func() time.Time // the scheduler's clock, normally time.Now
}

// Add runs job in one process at each tick of a crontab line with five fields.
func (j Jobs) Add(name, crontab string, job func(context.Context) error) error {
	crontab = "CRON_TZ=UTC " + crontab // All processes must use the same zone.
	schedule, err := cron.ParseStandard(crontab)
	if err != nil {
		return err
	}
	run := func(ctx context.Context) error {
		// The scheduler fires when this process's clock shows the tick, so all
		// processes compute the same tick, even if their clocks differ.
		tick := j.Now().Round(time.Minute).UTC()
		if !schedule.Next(tick.Add(-time.Second)).Equal(tick) {
			return errors.New("not started within 30 seconds of a tick")
		}
		first, err := j.Locks.Once(ctx, name+" "+tick.Format(time.RFC3339), 24*time.Hour)
		if err != nil || !first {
			return err
		}
		return job(ctx)
	}
	task := gocron.NewTask(func(ctx context.Context) {
		if err := run(ctx); err != nil {
			slog.Error("job failed", "job", name, "err", err)
		}
	})
	_, err = j.Scheduler.NewJob(gocron.CronJob(crontab, false), task, gocron.WithName(name))
	return err
}
