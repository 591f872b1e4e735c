from benchmarks.support.command import main

if __name__ == "__main__":
    main("step_time.overhead", "step_time", "start_time", "command_time")
